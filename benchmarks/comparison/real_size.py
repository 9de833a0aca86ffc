"""A build, a push, a pull and a rebuild at the sizes that users have.

The data is real: the programs that `make tools` has fetched, and the project's Python packages.
"""

import hashlib
import itertools
import secrets
import shutil
import subprocess
import sysconfig
from collections.abc import Callable, Iterator
from pathlib import Path

from benchmarks.comparison.client import IMAGE
from benchmarks.comparison.engines import Engine, busybox_archive
from benchmarks.comparison.timing import REGISTRY, Samples, start_registry, time_ms, wait_until_idle
from tests.support.servers.registry import TOOLS

PACKAGES = Path(sysconfig.get_path("purelib"))
TIMEOUT_S = 900


def real_size(engine: Engine) -> Iterator[Samples]:
    """Each round also times a SHA-256 and a `tar -x` of the image's files, which no pull can avoid."""
    folder = engine.host.folder
    large, app = _large_context(folder / "large"), _app_context(folder / "app")
    start_registry(engine)
    name = f"{REGISTRY}/real"

    def docker_ms(*arguments: str) -> float:
        return _settled_ms(lambda: engine.docker(*arguments, timeout_s=TIMEOUT_S))

    while True:
        (large / "opt/stamp").write_text(secrets.token_hex())  # The registry must not have the layer.
        samples = {"real_build_ms": docker_ms("build", "-t", name, str(large)), "real_push_ms": docker_ms("push", name)}
        samples["real_build_and_push_ms"] = sum(samples.values())
        docker_ms("build", "-t", "app", str(app))
        (app / "src/edited.py").write_text(secrets.token_hex())
        samples["real_rebuild_ms"] = docker_ms("build", "-t", "app", str(app))
        engine.start_empty()
        engine.api.follow("/images/load", busybox_archive())
        samples["real_pull_ms"] = docker_ms("pull", name)
        samples |= _floor(large / "opt", folder)
        engine.start_empty()
        engine.api.follow("/images/load", busybox_archive())
        yield samples


def _settled_ms(action: Callable[[], object]) -> float:
    """Time an action after the work that earlier ones have left to the kernel or to an engine."""
    subprocess.run(["sync"], check=True)
    wait_until_idle(30)
    return time_ms(action)


def _large_context(context: Path) -> Path:
    """About 1 GB in 30,000 files."""
    shutil.copytree(TOOLS.parent, context / "opt/programs", symlinks=True)
    shutil.copytree(PACKAGES, context / "opt/packages", symlinks=True)
    (context / "Dockerfile").write_text(f"FROM {IMAGE}\nCOPY opt /opt\n")
    return context


def _app_context(context: Path) -> Path:
    """13,000 small files."""
    small = (path for path in sorted(PACKAGES.rglob("*")) if path.is_file() and path.stat().st_size < 100_000)
    for source in itertools.islice(small, 13_000):
        target = context / "src" / source.relative_to(PACKAGES)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, target)
    (context / "Dockerfile").write_text(f"FROM {IMAGE}\nCOPY src /app\nRUN ls /app >/list\n")
    return context


def _floor(files: Path, folder: Path) -> Samples:
    archive, unpacked = folder / "floor.tar", folder / "floor"
    subprocess.run(["tar", "-C", files, "-cf", archive, "."], check=True)
    unpacked.mkdir()
    with archive.open("rb") as file:
        samples = {
            "floor_sha256_ms": _settled_ms(lambda: hashlib.file_digest(file, "sha256")),
            "floor_tar_ms": _settled_ms(lambda: subprocess.run(["tar", "-C", unpacked, "-xf", archive], check=True)),
        }
    archive.unlink()
    shutil.rmtree(unpacked)
    return samples
