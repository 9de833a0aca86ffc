"""Lists what a package bundles, for scanners of vulnerabilities and licenses."""

import json
import re
import uuid

from engine.version import ENGINE_VERSION
from scripts.package.files import PROJECT
from scripts.package.interpreter import CHANNEL, Architecture, CondaPackage, locked_packages
from scripts.package.wheels import runtime_lock

_PRODUCTS = {
    "python": "python:python",
    "bzip2": "bzip:bzip2",
    "libexpat": "libexpat_project:libexpat",
    "liblzma": "tukaani:xz",
    "libsqlite": "sqlite:sqlite",
    "libzlib": "zlib:zlib",
    "openssl": "openssl:openssl",
    "zstd": "facebook:zstandard",
}
"""Vendor and product in the CPE dictionary. Advisories about these name no conda package."""


def bill_of_materials(architecture: Architecture) -> str:
    """Return the interpreter, its shared libraries and the Python libraries as a CycloneDX document."""
    components = [_conda_component(package, architecture) for package in locked_packages(architecture)]
    components += [
        {"type": "library", "name": name, "version": version, "purl": f"pkg:pypi/{name}@{version}"}
        for name, version in re.findall(r"^([\w.-]+)==([^\s;]+)", runtime_lock(), re.MULTILINE)
    ]
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "serialNumber": uuid.uuid5(uuid.NAMESPACE_OID, f"{ENGINE_VERSION} {components}").urn,
        "version": 1,
        "metadata": {"component": {"type": "application", "name": PROJECT["name"], "version": ENGINE_VERSION}},
        "components": components,
    }
    return json.dumps(document, indent=2) + "\n"


def _conda_component(package: CondaPackage, architecture: Architecture) -> dict[str, object]:
    qualifiers = f"build={package.build}&channel={CHANNEL}&subdir={architecture.conda}&type=conda"
    component: dict[str, object] = {
        "type": "application" if package.name == "python" else "library",
        "name": package.name,
        "version": package.version,
        "purl": f"pkg:conda/{package.name}@{package.version}?{qualifiers}",
        "hashes": [{"alg": "SHA-256", "content": package.sha256}],
        "licenses": [{"expression": package.license}],
    }
    if product := _PRODUCTS.get(package.name):
        component["cpe"] = f"cpe:2.3:a:{product}:{package.version}:*:*:*:*:*:*:*"
    return component
