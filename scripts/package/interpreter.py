"""The Python that the packages bundle: conda-forge's build, as python.lock names it.

`python -m scripts.package.interpreter fetch FOLDER` installs it for this machine, and `... lock` updates python.lock.
`make setup` runs the first on the distribution's Python, so this module needs only Python 3.11 and py-rattler.
"""

import argparse
import asyncio
import os
import platform
import shutil
import stat
import tempfile
import tomllib
from dataclasses import asdict, dataclass
from pathlib import Path

import rattler

ROOT = Path(__file__).parents[2]
LOCK = ROOT / "python.lock"
VERSION = (ROOT / ".python-version").read_text().strip()
PROGRAM = f"bin/python{VERSION}"
STANDARD_LIBRARY = f"lib/python{VERSION}"
LICENSES = "share/licenses"
CHANNEL = "conda-forge"
GLIBC = (2, 35)
"""The oldest C library on which a package must run: that of Ubuntu 22.04."""


@dataclass(frozen=True)
class Architecture:
    """The names of a processor architecture."""

    debian: str
    machine: str
    conda: str


ARCHITECTURES = {
    "amd64": Architecture("amd64", "x86_64", "linux-64"),
    "arm64": Architecture("arm64", "aarch64", "linux-aarch64"),
}
_BUNDLED = "python bzip2 libexpat libffi liblzma libmpdec libsqlite libuuid libzlib openssl zstd".split()
"""Python's other dependencies serve `_UNUSED_MODULES`, or come from the host: libgcc, time zones and authorities."""
_UNUSED_MODULES = """
    config-* curses idlelib pydoc_data site-packages/* test tkinter turtle.py turtledemo *.orig
    lib-dynload/_ctypes_test.* lib-dynload/_curses* lib-dynload/_test* lib-dynload/_tkinter.* lib-dynload/_xxtestfuzz.*
    lib-dynload/readline.* lib-dynload/xx*
""".split()
_LINKS = {
    "bin/python": f"python{VERSION}",
    # This build looks for both below its own folder. Without them, no time zone is known and no server is trusted.
    "share/zoneinfo": "/usr/share/zoneinfo",
    "ssl/certs": "/etc/ssl/certs",
}


@dataclass(frozen=True)
class CondaPackage:
    """An entry of python.lock. `license` is an SPDX expression."""

    name: str
    version: str
    build: str
    license: str
    sha256: str


def own_architecture() -> Architecture:
    """Return this machine's architecture. Exits if there is no interpreter for it."""
    for architecture in ARCHITECTURES.values():
        if architecture.machine == platform.machine():
            return architecture
    raise SystemExit(f"{LOCK.name} has no Python for {platform.machine()}, only for {' and '.join(ARCHITECTURES)}.")


def locked_packages(architecture: Architecture) -> list[CondaPackage]:
    return [CondaPackage(**entry) for entry in tomllib.loads(LOCK.read_text())[architecture.debian]]


def fetch(architecture: Architecture, folder: Path, installed_as: Path) -> None:
    """Write the interpreter, its shared libraries and their licenses into a folder. Downloads are cached.

    `installed_as` is the absolute path from which it will run. The installer writes that into the files. The paths of
    conda-forge's build machine must not stay: OpenSSL would load a configuration from a home folder.
    """
    with tempfile.TemporaryDirectory(prefix="ishmael-python-") as scratch:
        prefix = Path(scratch)
        installation = rattler.install(
            [_record(package, architecture) for package in locked_packages(architecture)],
            prefix,
            platform=rattler.Subdir(architecture.conda),
            alternative_target_prefix=installed_as,
            execute_link_scripts=False,
            show_progress=False,
        )
        asyncio.run(installation)
        _copy_used_files(prefix, folder)
        _copy_licenses(prefix, folder / LICENSES)
    for name, target in _LINKS.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).symlink_to(target)
    _set_modes(folder)


def _record(package: CondaPackage, architecture: Architecture) -> rattler.RepoDataRecord:
    """Return what the installer needs to download a package. It refuses a file with another hash."""
    build = rattler.BuildString(package.build)
    digest = bytes.fromhex(package.sha256)
    record = rattler.PackageRecord(package.name, package.version, build, 0, architecture.conda, sha256=digest)
    channel = rattler.Channel(CHANNEL).base_url
    file_name = f"{package.name}-{package.version}-{package.build}.conda"
    return rattler.RepoDataRecord(record, file_name, f"{channel}{architecture.conda}/{file_name}", channel)


def _copy_used_files(prefix: Path, folder: Path) -> None:
    """Copy, and do not move: the installer's files are hard links into its cache."""
    modules = prefix / STANDARD_LIBRARY
    unused = {path for pattern in (*_UNUSED_MODULES, "**/__pycache__") for path in modules.glob(pattern)}

    def unused_names(parent: str, names: list[str]) -> list[str]:
        return [name for name in names if Path(parent, name) in unused]

    shutil.copytree(modules, folder / STANDARD_LIBRARY, ignore=unused_names)
    (folder / "bin").mkdir(exist_ok=True)
    for path in (prefix / PROGRAM, *prefix.glob("lib/*.so.*")):
        shutil.copy2(path, folder / path.relative_to(prefix), follow_symlinks=False)


def _copy_licenses(prefix: Path, folder: Path) -> None:
    for path in prefix.glob("conda-meta/*.json"):
        record = rattler.PrefixRecord.from_path(path)
        assert record.extracted_package_dir is not None
        texts = Path(record.extracted_package_dir, "info/licenses")
        if record.name.normalized != "libsqlite":  # It is in the public domain, and has no such text.
            shutil.copytree(texts, folder / record.name.normalized)


def _set_modes(folder: Path) -> None:
    """Let every user run the interpreter, whatever the umask is, and only the owner change it."""
    for path in (folder, *folder.rglob("*")):
        if not path.is_symlink():
            path.chmod(0o755 if path.stat().st_mode & stat.S_IXUSR else 0o644)


async def _latest_packages(architecture: Architecture) -> list[CondaPackage]:
    system = {"__glibc": "{}.{}".format(*GLIBC), "__unix": "0"}
    virtual_packages = [
        rattler.GenericVirtualPackage(rattler.PackageName(name), rattler.Version(version), rattler.BuildString("0"))
        for name, version in system.items()
    ]

    async def solve(requirement: str, *constraints: str) -> dict[str, rattler.RepoDataRecord]:
        platforms = [rattler.Subdir(architecture.conda), rattler.Subdir("noarch")]
        records = await rattler.solve(
            [CHANNEL], [requirement], platforms=platforms, virtual_packages=virtual_packages, constraints=constraints
        )
        return {record.name.normalized: record for record in records}

    records = await solve(f"python {VERSION}.* *_cp{VERSION.replace('.', '')}")
    # SQLite's build with ICU would add 40 MB and a second libstdc++. The other one may be a release behind.
    records["libsqlite"] = (await solve("libsqlite", "icu <0"))["libsqlite"]
    return [_entry(records[name]) for name in _BUNDLED]


def _entry(record: rattler.RepoDataRecord) -> CondaPackage:
    assert record.license is not None
    assert record.sha256 is not None
    version, build = str(record.version), str(record.build)
    return CondaPackage(record.name.normalized, version, build, record.license, record.sha256.hex())


def write_lock() -> None:
    lines = [f"# The packages' Python, from {CHANNEL}. Locked by: python -m scripts.package.interpreter lock"]
    for architecture in ARCHITECTURES.values():
        for package in asyncio.run(_latest_packages(architecture)):
            lines += ["", f"[[{architecture.debian}]]"]
            lines += [f'{key} = "{value}"' for key, value in asdict(package).items()]
    LOCK.write_text("\n".join(lines) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    verbs = parser.add_subparsers(dest="verb", required=True)
    verbs.add_parser("lock")
    fetching = verbs.add_parser("fetch")
    fetching.add_argument("folder", type=Path, help="which must not exist")
    fetching.add_argument("--architecture", choices=ARCHITECTURES, help="by default this machine's")
    arguments = parser.parse_args()
    if arguments.verb == "lock":
        write_lock()
        return
    architecture = ARCHITECTURES[arguments.architecture] if arguments.architecture else own_architecture()
    folder = arguments.folder.absolute()
    os.makedirs(folder)
    fetch(architecture, folder, installed_as=folder)


if __name__ == "__main__":
    main()
