"""Builds and runs images that have an engine inside."""

import subprocess
import sys
import zlib
from pathlib import Path

from scripts.vm import find_mirror
from tests.support.clients.buildx import install_buildx
from tests.support.engine import ROOT, Engine

CACHE = ROOT / "build/dind"
PACKAGES = "mount netbase nftables passwd procps ca-certificates git openssl tini"
SLIM = tuple(f"--dpkgopt=path-exclude=/usr/share/{folder}/*" for folder in ("doc", "info", "locale", "man"))
"""Debian's slim images leave out these files, also of the packages that are installed later."""
BUILD_S = 1200


def base_image(name: str = "trixie", packages: str = PACKAGES) -> Path:
    """Return a stand-in for debian:trixie-slim. It has all packages, because the engine has no network."""
    archive = CACHE / f"{name}-{zlib.crc32(packages.encode()):08x}.tar"
    if not archive.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        partial = CACHE / f"partial-{name}.tar"
        options = ("--variant=apt", *SLIM, f"--include={packages}", '--customize-hook=rm "$1"/etc/apt/sources.list')
        arguments = ("--aptopt=Acquire::Retries 5", "trixie", partial, *filter(None, [find_mirror()]))
        subprocess.run(["unshare", "--mount", "mmdebstrap", *options, *arguments], check=True)
        partial.rename(archive)
    return archive


def build_image(engine: Engine, dist: Path, name: str) -> None:
    """Build the package in an empty folder, and the image from it."""
    subprocess.run([sys.executable, "-m", "scripts.package", "deb", f"--output={dist}"], check=True)
    subprocess.run([ROOT / "scripts/fetch-clients.sh"], check=True)
    install_buildx(engine)
    engine.cli("import", str(base_image()), "debian:trixie-slim", timeout_s=BUILD_S)
    contexts = (f"--build-context=dist={dist}", f"--build-context=clients={ROOT}/build/clients/bin")
    engine.cli("build", "-t", name, *contexts, str(ROOT / "deploy/dind"), timeout_s=BUILD_S)


def job(host: Engine, script: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Run a script as GitLab does: in a container beside the service, with the client's certificates."""
    files = ("-v", "certs:/certs/client", "-v", f"{host.root}/busybox.tar:/busybox.tar")
    return host.cli("run", "--rm", "--network=job", *files, *options, "dind", "sh", "-ec", script, check=False)


def wait_for_service(host: Engine, *options: str) -> None:
    def answers() -> bool:
        assert host.json("/containers/docker/json")["State"]["Running"], host.cli("logs", "docker")
        return not job(host, "docker version", *options).returncode

    host.wait_for(answers, 120)
