"""Lays out the files of an installation. The Debian package and `make install` have the same ones.

Each build is a Python installation of its own with the locked libraries, in `PREFIX/lib/ishmael/versions/BUILD`. The
commands are links through `current`, and name the interpreter of their own build. So a process keeps its code for its
life, whatever is installed later. deploy/lifecycle switches `current`, removes unused builds, and sets up the service.
"""

import hashlib
import re
import shutil
import subprocess
import sys
from pathlib import Path

from engine.version import ENGINE_VERSION
from scripts.package import interpreter
from scripts.package.bill_of_materials import bill_of_materials
from scripts.package.files import PROJECT, ROOT, copy_file, progress, write_file
from scripts.package.interpreter import Architecture
from scripts.package.wheels import install_locked, install_wheels, runtime_lock

HOME = "lib/ishmael"
UNPACKED = f"{HOME}/unpacked"
"""Where a build is laid out. An upgrade of the package replaces these files, so nothing runs from here."""
CLI_PLUGINS = "libexec/docker/cli-plugins"
"""The docker CLI looks here, below /usr and /usr/local."""
INTERNALS = ROOT / "docs/internals"
"""The pages for contributors, which are not installed."""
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
        if page.suffix in (".md", ".svg", ".png") and not page.is_relative_to(INTERNALS)
    },
}
"""Below the prefix, each with its source."""
AWS_SERVICES = frozenset({"logs", "signin", "sso", "sso-oidc", "sts"})
"""The driver awslogs and botocore's search for credentials call these. The others are a quarter of all files.

Build caches in S3 use only botocore's signatures and its list of regions, which belong to no service.
"""
SITE_PACKAGES = f"{UNPACKED}/{interpreter.STANDARD_LIBRARY}/site-packages"
DOCUMENTS = "share/doc/ishmael"


def lay_out(tree: Path, prefix: str, wheel: Path, architecture: Architecture) -> None:
    """Write a complete installation into `tree`, which will be `prefix`."""
    if f"{sys.version_info.major}.{sys.version_info.minor}" != interpreter.VERSION:
        raise SystemExit(f"Only Python {interpreter.VERSION} can compile the bytecode. Run `make clean setup`.")
    contents = wheel.read_bytes() + runtime_lock().encode() + interpreter.LOCK.read_bytes()
    build = f"{ENGINE_VERSION}-{hashlib.sha256(contents).hexdigest()[:12]}"
    folder = Path(prefix, HOME, "versions", build)
    lay_out_files(tree, prefix, build)
    _add_interpreter(tree, folder, architecture)
    _add_libraries(tree / SITE_PACKAGES, wheel, architecture)
    write_file(tree / DOCUMENTS / "sbom.cdx.json", bill_of_materials(architecture), 0o644)
    progress("Compiling bytecode")
    subprocess.run([sys.executable, "-m", "compileall", "-q", "-j0", "-d", folder, tree / UNPACKED], check=True)


def lay_out_files(tree: Path, prefix: str, build: str) -> None:
    """Write the commands, the units and the documents."""
    for target, source in FILES.items():
        copy_file(ROOT / source, tree / target, {"PREFIX": prefix})
        if source.endswith(".md"):
            _replace_links_to_internals(tree / target)
    python = f"{prefix}/{HOME}/versions/{build}/bin/python"
    for command, entry in PROJECT["scripts"].items():
        module, _, function = entry.partition(":")
        text = f"#!{python} -I\nfrom {module} import {function}\n\nraise SystemExit({function}())\n"
        write_file(tree / UNPACKED / "bin" / command, text, 0o755)
        link = tree / link_of(command)
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(f"{prefix}/{HOME}/current/bin/{command}")
    write_file(tree / UNPACKED / "build", f"{build}\n", 0o644)


def link_of(command: str) -> str:
    """Return where a command is found, below the prefix."""
    return f"{CLI_PLUGINS if command.startswith('docker-') else 'bin'}/{command}"


def _replace_links_to_internals(page: Path) -> None:
    """Name the file of the repository in place of each link that would be dead in an installed page."""
    link = r"\[([^\[\]]+)\]\((?:\.\./)*(internals/[^)#]+)[^)]*\)"
    page.write_text(re.sub(link, r"\1 (`docs/\2` in the repository)", page.read_text()))


def _add_interpreter(tree: Path, installed_as: Path, architecture: Architecture) -> None:
    progress(f"Collecting Python {interpreter.VERSION} for {architecture.debian}")
    folder = tree / UNPACKED
    interpreter.fetch(architecture, folder, installed_as)
    shutil.rmtree(folder / interpreter.STANDARD_LIBRARY / "ensurepip")
    shutil.move(folder / interpreter.LICENSES, tree / DOCUMENTS / "licenses")
    # Debugging information is three quarters of these files.
    programs = [folder / interpreter.PROGRAM, *(folder / interpreter.STANDARD_LIBRARY).glob("lib-dynload/*.so")]
    binutils = f"binutils-{architecture.machine.replace('_', '-')}-linux-gnu"
    subprocess.run([ROOT / "scripts/install-packages.sh", binutils], check=True)
    subprocess.run([f"{architecture.machine}-linux-gnu-strip", "--strip-unneeded", *programs], check=True)


def _add_libraries(site_packages: Path, wheel: Path, architecture: Architecture) -> None:
    progress("Collecting the locked libraries")
    lock = wheel.with_name("runtime.lock")
    lock.write_text(runtime_lock())
    install_locked(lock, site_packages, architecture)
    install_wheels(site_packages, wheel)
    shutil.rmtree(site_packages / "bin")
    for service in (site_packages / "botocore/data").iterdir():
        if service.is_dir() and service.name not in AWS_SERVICES:
            shutil.rmtree(service)
