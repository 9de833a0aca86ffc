"""Builds the engine's wheel, and installs wheels for the bundled interpreter."""

import re
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from engine.version import ENGINE_VERSION
from scripts.package.files import PROJECT, ROOT, progress
from scripts.package.interpreter import GLIBC, VERSION, Architecture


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


def install_locked(lock: Path, target: Path, architecture: Architecture) -> None:
    """Install the wheels of a lock file into a folder. They run on every supported distribution."""
    versions = ("2014", *(f"_2_{minor}" for minor in range(17, GLIBC[1] + 1)))
    platforms = (f"--platform=manylinux{version}_{architecture.machine}" for version in versions)
    install_wheels(target, *platforms, "--require-hashes", "-r", lock)


def install_wheels(target: Path, *arguments: str | Path) -> None:
    """Install into a folder, without bytecode. The arguments are pip's."""
    _pip("install", "--no-compile", "--python-version", VERSION, "--only-binary=:all:", "--target", target, *arguments)


def build_wheel(scratch: Path) -> Path:
    """Build from a copy, because setuptools would add the stale files of an earlier build."""
    progress(f"Building the wheel of Ishmael {ENGINE_VERSION}")
    source = scratch / "source"
    for name in ("engine", "replay"):
        shutil.copytree(ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE", "NOTICE"):
        shutil.copy(ROOT / name, source)
    _pip("wheel", "--no-build-isolation", "--wheel-dir", scratch, source)
    return next(scratch.glob("*.whl"))


def _pip(verb: str, *arguments: str | Path) -> None:
    options = ("-qq", "--disable-pip-version-check", "--no-deps")
    subprocess.run([sys.executable, "-m", "pip", verb, *options, *arguments], check=True)
