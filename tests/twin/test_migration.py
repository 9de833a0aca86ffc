"""Dockers with a past are imported, and migration.py judges the result. tests/host does so for the whole command."""

from __future__ import annotations

import contextlib
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from engine.cli.migration import checks
from engine.cli.migration.docker_root import DockerRoot
from engine.cli.migration.dry_run import try_import
from engine.cli.migration.importer import DockerObjects, connect
from engine.config import options
from engine.drivers.linux.sandbox.launcher import Launcher
from tests.sampling import SEED, only_in_trial, sample_size
from tests.support.engine import Engine, add_namespace, run_ishmaeld
from tests.support.servers.dockerd import Dockerd, running_dockerd
from tests.twin.migration import observe, reach, restart_all, running, unnamed_differences
from tests.twin.past import add_leftovers, live_through_histories, registry_of
from tests.twin.twins import CURRENT_VERSION, find_peer, major_version, peer_flags

pytestmark = [pytest.mark.root, pytest.mark.slow]
STORES = ("overlay2", "overlayfs")
"""dockerd's own image store, and containerd's."""


@contextlib.contextmanager
def docker_beside(engine: Engine, store: str) -> Iterator[Dockerd]:
    program = find_peer()
    if store == "overlayfs" and major_version(program) < CURRENT_VERSION:
        pytest.skip("containerd's image store needs a current dockerd on PATH")
    with contextlib.ExitStack() as stack:
        namespace = f"{engine.name}-d"
        add_namespace(namespace)
        stack.callback(subprocess.run, ["ip", "netns", "delete", namespace], check=True)
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dockerd-test-")))
        flags = peer_flags(program, store, live_restore=False)
        docker = stack.enter_context(running_dockerd(namespace, root, *flags, program=program, has_network=True))
        docker.load_busybox()
        yield docker


async def dry_run(docker: Dockerd, engine: Engine) -> str:
    """Return the lines that `ishmaeld migrate --dry-run` prints about Docker's objects."""
    root, launcher = DockerRoot(docker.root / "data"), Launcher()
    config = options.load(options.parser().parse_args(engine.arguments))
    async with connect(str(docker.socket)) as dockers, connect(str(engine.socket)) as own:
        tried = await try_import(await DockerObjects.read(root, launcher), config, own)
        warnings = [*tried.warnings, *await checks.losses(dockers, ()), *await checks.binds_into(dockers, root.path)]
    await launcher.retire(idle_s=0)
    warnings += [f"{label} cannot be imported: {reason}" for label, reason in tried.failed.items()]
    return "\n".join([*(f"Note: {line}" for line in tried.notes), *(f"Warning: {line}" for line in warnings)])


def import_and_judge(store: str, seed: int | None) -> None:
    with contextlib.closing(Engine()) as engine, docker_beside(engine, store) as docker:
        with registry_of(docker):
            if seed is not None:
                live_through_histories(docker, seed)
            add_leftovers(docker, docker.root, str(docker.root))
        engine.start()
        version = min(daemon.json("/version")["ApiVersion"] for daemon in (docker, engine))
        restart_all(docker)
        names, reached = running(docker), reach(docker)
        (outer := docker.root / "outer").mkdir()
        docker.cli("create", "--name=nested", "--net=none", f"-v{outer}:/outer", "-vkept:/outer/inner", "busybox")
        named = trio.run(dry_run, docker, engine)
        assert not any(outer.iterdir()), "the dry run has created a mount point on the host"
        docker.cli("stop", "-t0", *names)
        before = observe(docker, version) | reached
        docker.stop()

        done = run_ishmaeld("import-docker", str(docker.root / "data"), "-H", engine.host)
        print(named, done.stdout, done.stderr, sep="\n")
        after = observe(engine, version)
        print(engine.cli("start", *names, check=False).stderr)
        found = unnamed_differences(before, after | reach(engine), named, major_version(docker.program))
        assert not found, "\n".join(map(str, found))
        assert named.count("cannot be imported") == done.stdout.count(": failed")

        assert (engine.out("wait", "failed"), "code 3 in Docker" in engine.replay("why", "failed").stdout) == (
            "3",
            True,
        )
        anonymous = before["state"]["containers"]["failed"]["Mounts"]["/state"]["Name"]
        engine.cli("rm", "-v", "failed")
        assert anonymous not in engine.out("volume", "ls")


@pytest.mark.parametrize("store", STORES)
def test_a_docker_with_leftovers(store: str) -> None:
    import_and_judge(store, None)


@only_in_trial("migration")
@pytest.mark.parametrize("number", range(sample_size(10)))
def test_a_docker_with_random_histories(number: int) -> None:
    import_and_judge(STORES[number % 2], SEED + number)
