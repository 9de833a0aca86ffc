"""Installs the engine, or packs it: `python -m scripts.package install|uninstall|deb`.

Both ways lay out the same files. Each build is a virtual environment of the system's Python with the locked libraries,
in `PREFIX/lib/ishmael/versions/BUILD`. The commands are links through `current`, and name the interpreter of their own
build. So a process keeps its code for its life, whatever is installed later. deploy/lifecycle switches `current`,
removes unused builds, and sets up the service.
"""

import argparse
import email.utils
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
import uuid
from collections.abc import Mapping, Sequence
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from engine.version import ENGINE_VERSION
from scripts.reference.address import ADDRESS

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
OWN_PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
HOME = "lib/ishmael"
UNPACKED = f"{HOME}/unpacked"
"""Where a build is laid out. An upgrade of the package replaces these files, so nothing runs from here."""
CLI_PLUGINS = "libexec/docker/cli-plugins"
"""The docker CLI looks here, below /usr and /usr/local."""
FILES = {
    f"{HOME}/lifecycle": "deploy/lifecycle",
    "lib/systemd/system/ishmael.service": "deploy/ishmael.service",
    "lib/systemd/system/ishmael.socket": "deploy/ishmael.socket",
    "lib/systemd/system/ishmael-backup.service": "deploy/ishmael-backup.service",
    "lib/systemd/system/ishmael-backup.timer": "deploy/ishmael-backup.timer",
    "lib/systemd/system/ishmael-update.service": "deploy/ishmael-update.service",
    "lib/systemd/system/ishmael-update.timer": "deploy/ishmael-update.timer",
    "lib/systemd/user/ishmael.service": "deploy/ishmael-user.service",
    "share/bash-completion/completions/ishmaeld": "deploy/ishmaeld.bash",
    "share/bash-completion/completions/replay": "replay/completion/replay.bash",
    "share/zsh/vendor-completions/_replay": "replay/completion/replay.zsh",
    "share/man/man1/replay.1": "docs/man/replay.1",
    "share/man/man8/ishmaeld.8": "docs/man/ishmaeld.8",
    "share/doc/ishmael/copyright": "LICENSE",
    "share/doc/ishmael/NOTICE": "NOTICE",
    "share/doc/ishmael/grafana.json": "deploy/grafana.json",
    "share/doc/ishmael/alerts.yml": "deploy/alerts.yml",
    **{
        f"share/doc/ishmael/{page.relative_to(ROOT / 'docs')}": str(page.relative_to(ROOT))
        for page in (ROOT / "docs").rglob("*")
        if page.suffix in (".md", ".svg", ".png")
    },
}
"""Below the prefix, each with its source."""
AWS_SERVICES = frozenset({"logs", "signin", "sso", "sso-oidc", "sts"})
"""The driver awslogs and botocore's search for credentials call these. The others are a quarter of all files."""
WHEEL_MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
"""The architectures for which a package can be built on any machine, by Debian's names."""
LAUNCHER = """#!/bin/sh
[ -x {folder}/bin/python ] && exec {folder}/libexec/{command} "$@"
echo "Ishmael was installed for Python {python}, which this host no longer has. Install the package for this" >&2
echo "release of the distribution, or run 'make clean install' in the clone. Your data is not affected." >&2
exit 127
"""
"""Without it, an upgrade of the distribution would end in "file not found" for a command that exists."""


def system_python() -> str:
    """Return the version of Python that an installation on this machine uses, such as "3.11".

    It is this interpreter's version if /usr/bin has that, and otherwise the version of /usr/bin/python3.
    """
    if Path(f"/usr/bin/python{OWN_PYTHON}").exists():
        return OWN_PYTHON
    return Path("/usr/bin/python3").resolve().name.removeprefix("python")


def runtime_lock() -> str:
    """Return the entries of requirements.lock that the engine needs, without the tools of its developers."""
    extras = PROJECT["optional-dependencies"]
    optional = (*extras["aws"], *extras["gcp"], *extras["sigstore"])
    waiting = [Requirement(text) for text in (*PROJECT["dependencies"], *optional)]
    seen = set()
    while waiting:
        requirement = waiting.pop()
        if requirement not in seen:
            seen.add(requirement)
            for dependency in map(Requirement, metadata.requires(requirement.name) or ()):
                if not dependency.marker or any(
                    dependency.marker.evaluate({"extra": extra}) for extra in ("", *requirement.extras)
                ):
                    waiting.append(dependency)
    names = {canonicalize_name(package.name) for package in seen} - {"pip"}
    entries = re.split(r"^(?=\w)", (ROOT / "requirements.lock").read_text(), flags=re.MULTILINE)
    return "".join(entry for entry in entries if entry.partition("==")[0] in names)


def bill_of_materials() -> str:
    """Return the libraries that every package bundles, as a CycloneDX document."""
    libraries = re.findall(r"^([\w.-]+)==([^\s;]+)", runtime_lock(), re.MULTILINE)
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "serialNumber": uuid.uuid5(uuid.NAMESPACE_OID, f"{ENGINE_VERSION} {libraries}").urn,
        "version": 1,
        "metadata": {"component": {"type": "application", "name": PROJECT["name"], "version": ENGINE_VERSION}},
        "components": [
            {"type": "library", "name": name, "version": version, "purl": f"pkg:pypi/{name}@{version}"}
            for name, version in libraries
        ],
    }
    return json.dumps(document, indent=2) + "\n"


def install_locked(lock: Path, target: Path, python: str, architecture: str = "") -> None:
    """Install the wheels of a lock file into a folder, for a version of Python and a key of `WHEEL_MACHINES`.

    Without an architecture they are those for this machine. Otherwise they need at most the C library of Ubuntu 22.04.
    """
    versions = ("2014", *(f"_2_{minor}" for minor in range(17, 36))) if architecture else ()
    platforms = (f"--platform=manylinux{version}_{WHEEL_MACHINES[architecture]}" for version in versions)
    options = ("--no-compile", "--python-version", python, "--only-binary=:all:", *platforms)
    _pip("install", *options, "--target", target, "--require-hashes", "-r", lock)


def build_wheel(scratch: Path) -> Path:
    """Build from a copy, because setuptools would add the stale files of an earlier build."""
    _progress(f"Building the wheel of Ishmael {ENGINE_VERSION}")
    source = scratch / "source"
    for name in ("engine", "replay"):
        shutil.copytree(ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE", "NOTICE"):
        shutil.copy(ROOT / name, source)
    _pip("wheel", "--no-build-isolation", "--wheel-dir", scratch, source)
    return next(scratch.glob("*.whl"))


def lay_out_files(tree: Path, prefix: str, python: str, build: str) -> Path:
    """Write all files but the Python packages into `tree`, which will be `prefix`. Returns the folder for those."""
    for target, source in FILES.items():
        _copy(ROOT / source, tree / target, {"PREFIX": prefix})
    folder = f"{prefix}/{HOME}/versions/{build}"
    for command, entry in PROJECT["scripts"].items():
        module, _, function = entry.partition(":")
        text = f"#!{folder}/bin/python -I\nfrom {module} import {function}\n\nraise SystemExit({function}())\n"
        _write(tree / UNPACKED / "libexec" / command, text, 0o755)
        launcher = LAUNCHER.format(folder=folder, command=command, python=python)
        _write(tree / UNPACKED / "bin" / command, launcher, 0o755)
        link = tree / _link_of(command)
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(f"{prefix}/{HOME}/current/bin/{command}")
    _write(tree / UNPACKED / "build", f"{build}\n", 0o644)
    _write(tree / UNPACKED / "pyvenv.cfg", "home = /usr/bin\ninclude-system-site-packages = false\n", 0o644)
    (tree / UNPACKED / "bin/python").symlink_to(f"/usr/bin/python{python}")
    return tree / UNPACKED / f"lib/python{python}/site-packages"


def _link_of(command: str) -> str:
    """Return where a command is found, below the prefix."""
    return f"{CLI_PLUGINS if command.startswith('docker-') else 'bin'}/{command}"


def _lay_out(tree: Path, prefix: str, python: str, wheel: Path, architecture: str = "") -> str:
    """Return the name of the build."""
    digest = hashlib.sha256(wheel.read_bytes() + runtime_lock().encode() + python.encode()).hexdigest()
    build = f"{ENGINE_VERSION}-{digest[:12]}"
    packages, lock = lay_out_files(tree, prefix, python, build), wheel.with_name("runtime.lock")
    lock.write_text(runtime_lock())
    _progress(f"Collecting the locked libraries for Python {python}")
    install_locked(lock, packages, python, architecture)
    _pip("install", "--no-compile", "--target", packages, "--python-version", python, "--only-binary=:all:", wheel)
    shutil.rmtree(packages / "bin")
    for service in (packages / "botocore/data").iterdir():
        if service.is_dir() and service.name not in AWS_SERVICES:
            shutil.rmtree(service)
    return build


def deb(scratch: Path, output: Path, python: str, versions: Sequence[str], architecture: str = "") -> None:
    """Write the wheel, and a package with each version number for the releases that have this version of Python."""
    tree, wheel = scratch / "tree", build_wheel(scratch)
    build = _lay_out(tree / "usr", "/usr", python, wheel, architecture)
    _compile(tree / "usr" / UNPACKED, python, f"/usr/{HOME}/versions/{build}")
    for folder in (tree / "usr/share/doc/ishmael", output):
        _write(folder / "sbom.cdx.json", bill_of_materials(), 0o644)
    _progress(f"Wrote {shutil.copy(wheel, output)}")
    architecture = architecture or subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    for version in versions:
        values = {"VERSION": f"{version}+py{python}", "ARCHITECTURE": architecture, "PYTHON": python}
        values["MAINTAINER"] = _packager()
        _add_debian_files(tree, values)
        values["SIZE"] = subprocess.check_output(["du", "-sk", "--apparent-size", tree / "usr"], text=True).split()[0]
        for source in (ROOT / "deploy/debian").iterdir():
            _copy(source, tree / "DEBIAN" / source.name, values)
        if ADDRESS:
            with (tree / "DEBIAN/control").open("a") as control:
                control.write(f"Homepage: {ADDRESS}/\n")
        _progress("Compressing the Debian package")
        subprocess.run(["dpkg-deb", "--root-owner-group", "-Zzstd", "--build", tree, output], check=True)


def _add_debian_files(tree: Path, values: Mapping[str, str]) -> None:
    """Add what Debian's policy asks for: compressed manual pages and changelogs, a copyright file, and checksums."""
    documents = tree / "usr/share/doc/ishmael"
    entry = (
        f"ishmael ({values['VERSION']}) unstable; urgency=medium\n\n  * See NEWS.gz for the changes.\n\n"
        f" -- {values['MAINTAINER']}  {email.utils.formatdate()}\n"
    )
    _write(documents / "changelog", entry, 0o644)
    license_note = "On Debian, the text of the license is in /usr/share/common-licenses/Apache-2.0."
    _write(documents / "copyright", f"{(ROOT / 'NOTICE').read_text()}\n{license_note}\n", 0o644)
    _copy(ROOT / "CHANGELOG.md", documents / "NEWS", {})
    for path in (documents / "changelog", documents / "NEWS", *tree.glob("usr/share/man/*/*.[0-9]")):
        subprocess.run(["gzip", "-9nf", path], check=True)
    _copy(ROOT / "deploy/lintian-overrides", tree / "usr/share/lintian/overrides/ishmael", {})
    files = sorted(path for path in (tree / "usr").rglob("*") if path.is_file() and not path.is_symlink())
    sums = (
        f"{hashlib.md5(path.read_bytes(), usedforsecurity=False).hexdigest()}  {path.relative_to(tree)}\n"
        for path in files
    )
    _write(tree / "DEBIAN/md5sums", "".join(sums), 0o644)


def _packager() -> str:
    """Return who builds the package, from the variables that Debian's own tools read."""
    name = os.environ.get("DEBFULLNAME", "Ishmael contributors")
    address = os.environ.get("DEBEMAIL")
    return f"{name} <{address}>" if address else name


def _compile(folder: Path, python: str, installed_as: str) -> None:
    """Add the bytecode if this machine has that Python, and the file that says so to deploy/lifecycle."""
    _progress("Compiling bytecode")
    interpreter = sys.executable if python == OWN_PYTHON else shutil.which(f"python{python}")
    arguments = ["-m", "compileall", "-q", "-d", installed_as, str(folder)]
    # pyenv has every version on PATH, but runs only the chosen one.
    environment = os.environ | {"PYENV_VERSION": python}
    if interpreter and not subprocess.call([interpreter, *arguments], env=environment):
        (folder / "compiled").touch()
    else:
        print(f"No python{python} has compiled the package, so each installation will.", file=sys.stderr)


def install(scratch: Path, prefix: str, destination: str) -> None:
    """Install or upgrade. With a destination, only copy the files there."""
    tree, target, python = scratch / "tree", Path(destination + prefix), system_python()
    build = _lay_out(tree, prefix, python, build_wheel(scratch))
    _compile(tree / UNPACKED, python, f"{prefix}/{HOME}/versions/{build}")
    _progress(f"Installing into {target}")
    home = target / HOME
    is_upgrade = (home / "current").exists()
    shutil.rmtree(target / UNPACKED, ignore_errors=True)
    home.mkdir(parents=True, exist_ok=True)
    shutil.move(tree / UNPACKED, target / UNPACKED)
    # The installed files, and the service's among them, stay until the new build has passed its dry run.
    activation = [tree / HOME / "lifecycle", "stage" if destination else "activate", home]
    if subprocess.call(["sh", *activation]):
        raise SystemExit(1)
    for source in tree.rglob("*"):
        path = target / source.relative_to(tree)
        if source.is_symlink():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.unlink(missing_ok=True)
            path.symlink_to(source.readlink())
        elif source.is_file():
            _copy(source, path, {})
    if not destination:
        subprocess.run([home / "lifecycle", "upgraded" if is_upgrade else "installed"], check=True)
    _progress(f"Installed Ishmael {ENGINE_VERSION}")


def uninstall(prefix: str, destination: str) -> None:
    """Remove everything but the data root and the configuration."""
    target = Path(destination + prefix)
    if not destination and (target / HOME).exists():
        subprocess.run([target / HOME / "lifecycle", "removing"], check=True)
    for name in (*FILES, *map(_link_of, PROJECT["scripts"])):
        (target / name).unlink(missing_ok=True)
    for name in (HOME, "share/doc/ishmael"):
        shutil.rmtree(target / name, ignore_errors=True)


def _progress(step: str) -> None:
    print(step, flush=True)


def _pip(verb: str, *arguments: str | Path) -> None:
    options = ("-qq", "--disable-pip-version-check", "--no-deps")
    subprocess.run([sys.executable, "-m", "pip", verb, *options, *arguments], check=True)


def _copy(source: Path, target: Path, values: Mapping[str, str]) -> None:
    """Copy a picture, or a text with values for its `@NAME@`."""
    if source.suffix == ".png":
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, target)
        return
    text = re.sub(r"@([A-Z]+)@", lambda match: values.get(match[1], match[0]), source.read_text())
    _write(target, text, 0o755 if text.startswith("#!") else 0o644)


def _write(path: Path, text: str, mode: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("verb", choices=("install", "uninstall", "deb"))
    parser.add_argument("--prefix", default="/usr/local")
    parser.add_argument("--destdir", default="")
    parser.add_argument("--python", default="", help="of the release that the package is for; by default this one's")
    parser.add_argument("--architecture", choices=WHEEL_MACHINES, help="of the package; by default this machine's")
    parser.add_argument("--version", nargs="+", default=[ENGINE_VERSION], help="of the package")
    parser.add_argument("--output", type=Path, default=ROOT / "dist")
    arguments = parser.parse_args()
    if arguments.verb != "deb" and not arguments.destdir and os.geteuid() != 0:
        raise SystemExit(f"This needs root, because it changes a service of the system: sudo make {arguments.verb}")
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="ishmael-package-") as scratch:
        if arguments.verb == "deb":
            python = arguments.python or system_python()
            deb(Path(scratch), arguments.output, python, arguments.version, arguments.architecture or "")
        elif arguments.verb == "install":
            install(Path(scratch), arguments.prefix, arguments.destdir)
        else:
            uninstall(arguments.prefix, arguments.destdir)


if __name__ == "__main__":
    main()
