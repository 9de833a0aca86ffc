"""Packs an installation as a Debian package."""

import email.utils
import hashlib
import os
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from engine.version import ENGINE_VERSION
from scripts.package import interpreter
from scripts.package.bill_of_materials import bill_of_materials
from scripts.package.files import ROOT, copy_file, progress, write_file
from scripts.package.interpreter import Architecture
from scripts.package.layout import lay_out
from scripts.package.wheels import build_wheel
from scripts.reference.address import ADDRESS

PACKAGE_VERSION = f"{ENGINE_VERSION}+python{interpreter.VERSION}"
"""For dpkg this is later than the `+py3.x` of the packages that used their distribution's Python."""


def build_packages(scratch: Path, output: Path, versions: Sequence[str], architecture: Architecture) -> None:
    """Write the wheel, the bill of materials, and a package with each version number."""
    tree, wheel = scratch / "tree", build_wheel(scratch)
    lay_out(tree / "usr", "/usr", wheel, architecture)
    write_file(output / f"sbom-{architecture.debian}.cdx.json", bill_of_materials(architecture), 0o644)
    progress(f"Wrote {shutil.copy(wheel, output)}")
    for version in versions:
        values = {"VERSION": version, "ARCHITECTURE": architecture.debian, "MAINTAINER": _packager()}
        _add_debian_files(tree, values)
        values["SIZE"] = subprocess.check_output(["du", "-sk", "--apparent-size", tree / "usr"], text=True).split()[0]
        for source in (ROOT / "deploy/debian").iterdir():
            copy_file(source, tree / "DEBIAN" / source.name, values)
        _finish_control(tree / "DEBIAN/control")
        progress("Compressing the Debian package")
        subprocess.run(["dpkg-deb", "--root-owner-group", "-Zzstd", "--build", tree, output], check=True)


def _finish_control(control: Path) -> None:
    """Add the project's address, and remove the comments, which dpkg allows only in a source package."""
    lines = [line for line in control.read_text().splitlines(keepends=True) if not line.startswith("#")]
    if ADDRESS:
        lines.append(f"Homepage: {ADDRESS}/\n")
    control.write_text("".join(lines))


def _add_debian_files(tree: Path, values: Mapping[str, str]) -> None:
    """Add what Debian's policy asks for: compressed manual pages and changelogs, a copyright file, and checksums."""
    documents = tree / "usr/share/doc/ishmael"
    entry = (
        f"ishmael ({values['VERSION']}) unstable; urgency=medium\n\n  * See NEWS.gz for the changes.\n\n"
        f" -- {values['MAINTAINER']}  {email.utils.formatdate()}\n"
    )
    write_file(documents / "changelog", entry, 0o644)
    license_note = "On Debian, the text of the license is in /usr/share/common-licenses/Apache-2.0."
    write_file(documents / "copyright", f"{(ROOT / 'NOTICE').read_text()}\n{license_note}\n", 0o644)
    copy_file(ROOT / "CHANGELOG.md", documents / "NEWS", {})
    for path in (documents / "changelog", documents / "NEWS", *tree.glob("usr/share/man/*/*.[0-9]")):
        subprocess.run(["gzip", "-9nf", path], check=True)
    copy_file(ROOT / "deploy/lintian-overrides", tree / "usr/share/lintian/overrides/ishmael", {})
    files = sorted(path for path in (tree / "usr").rglob("*") if path.is_file() and not path.is_symlink())
    sums = (
        f"{hashlib.md5(path.read_bytes(), usedforsecurity=False).hexdigest()}  {path.relative_to(tree)}\n"
        for path in files
    )
    write_file(tree / "DEBIAN/md5sums", "".join(sums), 0o644)


def _packager() -> str:
    """Return who builds the package, from the variables that Debian's own tools read."""
    name = os.environ.get("DEBFULLNAME", "Ishmael contributors")
    address = os.environ.get("DEBEMAIL")
    return f"{name} <{address}>" if address else name
