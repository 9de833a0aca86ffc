"""Dockers with a past are imported, and migration.py judges the result. tests/host does so for the whole command."""

import contextlib
import io
import random
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from engine.cli.migration import checks, copies, records, units
from engine.cli.migration.client import connect
from engine.cli.migration.docker_root import DockerRoot
from engine.cli.migration.plan import make_plan
from engine.cli.migration.source import DockerObjects
from engine.config import options
from engine.config.daemon import ConfigError
from engine.drivers.linux.sandbox.launcher import Launcher
from tests.sampling import SEED, only_in_trial, sample_size
from tests.support.engine import Engine, add_namespace, run_ishmaeld
from tests.support.layouts import KINDS, Layout
from tests.support.plugins import storage_array
from tests.support.servers.dockerd import Dockerd, running_dockerd
from tests.twin.migration import advised_commands, observe, reach, restart_all, running, unnamed_differences
from tests.twin.past import add_data_elsewhere, add_leftovers, live_through_histories, registry_of
from tests.twin.twins import CURRENT_VERSION, find_peer, major_version, peer_flags

pytestmark = [pytest.mark.root, pytest.mark.slow]
STORES = ("overlay2", "overlayfs")
"""dockerd's own image store, and containerd's."""
PLUGINS = Path("/run/docker/plugins")
PLACES = ("data", "data/containers", "data/volumes", "data/volumes/placed/_data")
"""Docker's folders that get one of the kinds of `Layout`."""


@contextlib.contextmanager
def docker_beside(engine: Engine, store: str, kinds: list[str]) -> Iterator[Dockerd]:
    """Run a Docker whose PLACES are of these kinds, and the plugin `san`, which both engines reach."""
    program = find_peer()
    if store == "overlayfs" and major_version(program) < CURRENT_VERSION:
        pytest.skip("containerd's image store needs a current dockerd on PATH")
    with contextlib.ExitStack() as stack:
        namespace = f"{engine.name}-d"
        add_namespace(namespace)
        stack.callback(subprocess.run, ["ip", "netns", "delete", namespace], check=True)
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dockerd-test-")))
        layout = stack.enter_context(contextlib.closing(Layout(root)))
        for place, kind in zip(PLACES, kinds, strict=True):
            (root / place).parent.mkdir(exist_ok=True)
            layout.place(root / place, kind)
            if place == "data":  # Otherwise dockerd binds it on itself, which hides the mounts in it.
                layout.mount(root / place, root / place)
        layout.place(PLUGINS, "bind")
        command = [sys.executable, "-P", storage_array.__file__, PLUGINS / "san.sock", layout.new_folder()]
        plugin = stack.enter_context(subprocess.Popen(command))
        stack.callback(plugin.kill)
        flags = peer_flags(program, store, live_restore=False)
        docker = stack.enter_context(running_dockerd(namespace, root, *flags, program=program, has_network=True))
        docker.load_busybox()
        docker.wait_for((PLUGINS / "san.sock").exists)
        yield docker


def add_small_disk_for_logs(engine: Engine) -> None:
    engine.layout = Layout(engine.data_root)
    size_bytes = copies.SPARE_BYTES + (1 << 20)
    engine.layout.mount("tmpfs", engine.data_root / "containers", "-ttmpfs", f"-osize={size_bytes}")


async def dry_run(docker: Dockerd, engine: Engine, allows_other_disk: bool = True) -> str:
    """Return the notes and warnings that `ishmaeld migrate --dry-run` prints about Docker's objects."""
    launcher = Launcher()
    config = options.load(options.parser().parse_args(engine.arguments))
    try:
        async with connect(str(docker.socket)) as dockers, connect(str(engine.socket)) as own:
            root = DockerRoot(Path(docker.json("/info")["DockerRootDir"]))
            source = await DockerObjects.read_confirmed(root, launcher, dockers)
            plan = await make_plan(source, config, dockers, own, allows_other_disk=allows_other_disk)
            warnings = [*plan.warnings, *await checks.losses(dockers, ())]
    finally:
        await launcher.retire(idle_s=0)
    return "\n".join([*(f"Note: {line}" for line in plan.notes), *(f"Warning: {line}" for line in warnings)])


def follow_the_refusals(docker: Dockerd, engine: Engine) -> None:
    """Give Ishmael a volume with a name of Docker's, and do what each refusal of the dry run says."""
    engine.cli("volume", "create", "placed")
    (engine.data_root / "volumes/placed/_data/own").write_text("Ishmael's")
    with contextlib.redirect_stdout(io.StringIO()) as output, pytest.raises(ConfigError, match="has volume placed, so"):
        trio.run(dry_run, docker, engine)
    (advice,) = advised_commands(output.getvalue())
    for command in advice.split(" && "):
        engine.cli(*command.removeprefix(f"docker -H unix://{units.SOCKET_BESIDE_DOCKER}").split())
    (renamed,) = engine.data_root.glob("volumes/placed-*")
    assert (renamed / "_data/own").read_text() == "Ishmael's"
    engine.cli("volume", "rm", renamed.name)
    with pytest.raises(ConfigError, match=r"another disk: .*logs of filler.* --allow-other-disk"):
        trio.run(dry_run, docker, engine, False)
    with pytest.raises(ConfigError, match=r"the copy needs .* Enlarge that disk"):
        trio.run(dry_run, docker, engine)
    subprocess.run(["mount", "-oremount,size=1g", engine.data_root / "containers"], check=True)


def a_reader_that_drops_an_object_is_noticed(docker: Dockerd, engine: Engine) -> None:
    complete = records.objects_of
    for kind, name in (("container", "failed"), ("volume", "pages"), ("network", "auto"), ("image", "job:latest")):

        def incomplete(root: dict[str, object], driver: str, name: str = name) -> list[records.DockerObject]:
            return [entry for entry in complete(root, driver) if entry.name.rpartition("/")[2] != name]

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(records, "objects_of", incomplete)
            with pytest.raises(ConfigError, match=f"Docker has {kind} {name}, which"):
                trio.run(dry_run, docker, engine)


def add_renamed_containers(docker: Dockerd) -> None:
    """Add `unstarted` and `ended`, which were connected and renamed while they did not run."""
    docker.cli("create", "--name=unstarted-old", "--stop-timeout=0", "busybox", "sleep", "100000")
    docker.cli("run", "-d", "--name=ended-old", "--net=chosen", "--stop-timeout=0", "busybox", "sleep", "100000")
    docker.cli("stop", "ended-old")
    for name in ("unstarted", "ended"):
        docker.cli("network", "connect", f"--alias={name}-alias", "auto", f"{name}-old")
        docker.cli("rename", f"{name}-old", name)


def import_and_judge(store: str, seed: int | None) -> None:
    kinds = ["folder", "bind", "link", "link"] if seed is None else random.Random(seed).choices(KINDS, k=len(PLACES))
    print(dict(zip(PLACES, kinds, strict=True)))
    with contextlib.ExitStack() as stack:
        outer_stack = stack.enter_context(contextlib.ExitStack())  # The plugin must outlast the engine's containers.
        engine = Engine(f"--plugin-dir={PLUGINS}")
        stack.callback(engine.close)
        docker = outer_stack.enter_context(docker_beside(engine, store, kinds))
        add_small_disk_for_logs(engine)
        with registry_of(docker):
            if seed is not None:
                live_through_histories(docker, seed)
            add_leftovers(docker, docker.root, str(docker.root))
        add_data_elsewhere(docker)
        add_renamed_containers(docker)
        engine.start()
        version = min(daemon.json("/version")["ApiVersion"] for daemon in (docker, engine))
        restart_all(docker)
        names, reached = running(docker), reach(docker)
        (outer := docker.root / "outer").mkdir()
        docker.cli("create", "--name=nested", "--net=none", f"-v{outer}:/outer", "-vkept:/outer/inner", "busybox")
        a_reader_that_drops_an_object_is_noticed(docker, engine)
        follow_the_refusals(docker, engine)
        named = trio.run(dry_run, docker, engine)
        assert "Warning: container backup binds" in named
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
        assert engine.out("exec", "store", "cat", "/lun/table", "/placed/table") == "rows\nrows"
        engine.cli("start", "unstarted", "ended")
        for name in ("unstarted", "unstarted-alias", "ended", "ended-alias"):
            engine.cli("exec", "web", "ping", "-c1", name)
        checked = run_ishmaeld("check-import", str(docker.root / "data"), "-H", engine.host)
        places = [(docker.root / place).resolve() for place, kind in zip(PLACES, kinds, strict=True) if kind == "bind"]
        bound = [f"the files of the mount at {place} would" for place in places]
        problems = [
            line for line in checked.stdout.splitlines() if not line.startswith(("container backup binds", *bound))
        ]
        failed = [line.partition(": failed")[0] for line in done.stdout.splitlines() if ": failed" in line]
        assert (checked.returncode, problems) == (1, [f"{name} was not imported" for name in failed]), checked.stderr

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
