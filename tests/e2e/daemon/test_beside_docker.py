"""A service does not start on a folder on which Docker runs the same service."""

import contextlib
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from engine.aggregates.values.container.compose import SERVICE_LABEL
from tests.support.engine import Daemon, Engine, add_namespace, running_engine
from tests.support.processes import everybody
from tests.support.servers.dockerd import Dockerd, running_dockerd

pytestmark = pytest.mark.root
WITH_OWN_RUN = 'mount --rbind /run/netns "$0/netns" && mount --rbind "$0" /run && mount --make-rshared / && exec "$@"'
Both = tuple[Dockerd, Engine]


@pytest.fixture(scope="module")
def both(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Both]:
    """A Docker, and an engine in whose /run it has its usual files."""
    run = tmp_path_factory.mktemp("run")
    (run / "netns").mkdir()
    enter = ("unshare", "-m", "--propagation", "slave", "sh", "-c", WITH_OWN_RUN, str(run))
    with contextlib.ExitStack() as stack:
        engine = stack.enter_context(running_engine(enter_host=enter))
        add_namespace(namespace := f"{engine.name}-d")
        stack.callback(subprocess.run, ["ip", "netns", "delete", namespace], check=True)
        docker = stack.enter_context(running_dockerd(namespace, engine.root / "d", "--storage-driver=overlay2"))
        docker.load_busybox()
        (run / "docker").symlink_to(docker.root / "exec")
        (run / "docker.pid").symlink_to(docker.root / "pid")
        yield docker, engine


def create(daemon: Daemon, service: str, *flags: str) -> str:
    """Return the name of a new container of a service."""
    options = ("--network=none", "--stop-signal=KILL", f"--label={SERVICE_LABEL}={service}", *flags)
    container_id = daemon.out("create", *options, "busybox", "sleep", "999")
    return str(daemon.json(f"/containers/{container_id}/json")["Name"][1:])


def start(daemon: Daemon, service: str, *flags: str) -> str:
    return daemon.out("start", create(daemon, service, *flags))


@pytest.mark.core
def test_a_start_is_refused_until_the_advice_is_followed(both: Both, tmp_path: Path) -> None:
    docker, engine = both
    original = start(docker, "db", "--restart=always", f"--volume={tmp_path}:/data")
    second = create(engine, "db", f"--volume={tmp_path}:/data")
    refusal = engine.cli("start", second, check=False).stderr
    assert f"container {second} is not started: Docker runs {original}, of the same service, on {tmp_path}" in refusal
    assert engine.out("ps", "-q", "--filter", f"name={second}") == ""

    for arguments in re.findall(r"`docker -H unix:///run/docker.sock (.+?)`", refusal):
        docker.cli(*arguments.split())
    assert docker.out("inspect", "-f", "{{.HostConfig.RestartPolicy.Name}} {{.State.Running}}", original) == "no false"
    engine.cli("start", second)


@pytest.mark.slow
def test_a_restart_policy_gives_up(both: Both, tmp_path: Path) -> None:
    """If it kept trying, it would get in while Docker replaces its container."""
    docker, engine = both
    second = start(engine, "db", "--restart=always", f"--volume={tmp_path}:/data")
    start(docker, "db", f"--volume={tmp_path}:/data")
    path = f"/containers/{second}/json"
    os.kill(engine.json(path)["State"]["Pid"], signal.SIGKILL)
    engine.wait_for(lambda: "Docker runs" in engine.json(path)["State"]["Error"])
    assert engine.json(path)["State"]["Status"] == "exited"


@pytest.mark.slow
def test_a_folder_is_found_through_a_link_and_through_volumes(both: Both, tmp_path: Path) -> None:
    docker, engine = both
    (data := tmp_path / "data").mkdir()
    (tmp_path / "link").symlink_to(data)
    for daemon in both:
        daemon.cli("volume", "create", "-o", "type=none", "-o", "o=bind", "-o", f"device={data}", "bound")
    start(docker, "db", "--volume=bound:/data")
    for source in (tmp_path / "link", "bound"):
        assert "Docker runs" in engine.cli("start", create(engine, "db", f"-v{source}:/data"), check=False).stderr


@pytest.mark.slow
def test_other_services_readers_files_and_system_directories_are_no_obstacle(both: Both, tmp_path: Path) -> None:
    docker, engine = both
    (tmp_path / "file").touch()
    shared = (f"-v{tmp_path}/file:/file", "-v/var/tmp:/var/tmp", "-v/usr/share:/share", "-vown:/own")
    start(docker, "db", f"-v{tmp_path}/written:/a", f"-v{tmp_path}/read:/b:ro", *shared)
    start(engine, "db", f"-v{tmp_path}/written:/a:ro", f"-v{tmp_path}/read:/b", *shared)
    start(engine, "backup", f"-v{tmp_path}/written:/a")


@pytest.mark.slow
def test_a_dockerd_that_hangs_delays_nothing_and_its_dead_container_is_no_obstacle(both: Both, tmp_path: Path) -> None:
    docker, engine = both
    assert docker.process is not None
    original = docker.json(f"/containers/{start(docker, 'db', f'-v{tmp_path}:/data')}/json")
    second = create(engine, "db", f"-v{tmp_path}:/data")
    docker.process.send_signal(signal.SIGSTOP)
    try:
        assert "Docker runs" in engine.cli("start", second, check=False).stderr
        os.kill(original["State"]["Pid"], signal.SIGKILL)
        engine.wait_for(lambda: original["State"]["Pid"] not in dict(everybody("comm")))
        engine.cli("start", second)
    finally:
        docker.process.send_signal(signal.SIGCONT)


@pytest.mark.slow
def test_a_record_that_cannot_be_read_is_logged_and_the_start_goes_on(both: Both, tmp_path: Path) -> None:
    docker, engine = both
    container_id = docker.json(f"/containers/{start(docker, 'db', f'-v{tmp_path}:/data')}/json")["Id"]
    (docker.root / "data/containers" / container_id / "config.v2.json").write_text("{")
    start(engine, "db", f"-v{tmp_path}:/data")
    assert f"cannot check which folders Docker's container {container_id[:12]} uses" in engine.log.read_text()
