"""A network share that stops answering holds up only the requests that need it."""

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.commands.volumes import send
from tests.support.engine import Engine
from tests.support.servers.share import mounted_share
from tests.support.storage.host_mounts import mounted

pytestmark = [pytest.mark.root, pytest.mark.slow]
COPIES = 14
"""Of each way to name the share: more than a hundred requests in all."""


def create(engine: Engine, **host: object) -> str:
    body = {"Image": "busybox", "Cmd": ["true"], "HostConfig": {"NetworkMode": "none", **host}}
    return engine.post("/containers/create", body)["Id"]


def requests_for(engine: Engine, share: Path, number: int) -> Iterator[tuple[str, object]]:
    """Prepare one request for each way in which a path comes in."""
    path = f"{share}/{number}"
    engine.post("/volumes/create", {"Name": f"v{number}", "DriverOpts": {"type": "none", "o": "bind", "device": path}})
    device = {"PathOnHost": path, "PathInContainer": "/dev/d", "CgroupPermissions": "r"}
    for host in (
        {"Binds": [f"{path}:/m"]},
        {"Binds": [f"v{number}:/m"]},
        {"Devices": [device]},
        {"BlkioDeviceReadBps": [{"Path": path, "Rate": 1}]},
    ):
        yield f"POST /containers/{create(engine, **host)}/start", None
    for mount in (
        {"Type": "bind", "Source": path, "Target": "/m"},
        {"Type": "volume", "Source": "in-use", "Target": "/bin"},
    ):
        yield "POST /containers/create", {"Image": "busybox", "HostConfig": {"Mounts": [mount]}}
    yield "GET /system/df", None
    yield f"POST /exec/{engine.create_exec('user', 'true')}/start", {"Detach": True}


def test_other_requests_are_served_while_a_hundred_wait_for_a_dead_share(engine: Engine, tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        with mounted_share(tmp_path / "nas") as share:
            engine.cli("volume", "create", "-o", "type=none", "-o", "o=bind", "-o", f"device={share.path}", "in-use")
            mounts = ("-v", "in-use:/m:nocopy", "--tmpfs", "/etc")
            engine.cli("run", "-d", "--name", "user", *mounts, "busybox", "sleep", "1000")
            engine.cli("exec", "user", "ln", "-s", "/m/passwd", "/etc/passwd")
            stopped = create(engine, Binds=[f"{share.path}:/m"])
            requests = [request for number in range(COPIES) for request in requests_for(engine, share.path, number)]
            requests.append((f"GET /containers/{stopped}/archive?path=/m", None))
            share.answering.clear()
            waiting = [stack.enter_context(send(engine, *request)) for request in requests]

            engine.cli("volume", "create", "-o", "type=tmpfs", "-o", "device=tmpfs", "healthy")
            mounts = ("-v", f"{tmp_path}/new:/a", "-v", "healthy:/b", "-v", "/etc", "--device", "/dev/null:/dev/d")
            engine.cli("run", "-d", "--name", "other", *mounts, "busybox", "sleep", "1000")
            assert engine.out("exec", "-u", "1", "other", "echo", "served") == "served"
            engine.cli("cp", "other:/a", str(tmp_path / "copy"))
            assert engine.json("/system/df")["Volumes"]
            assert engine.json("/drift") is not None
            assert len(os.listdir(f"/proc/{engine.process.pid}/task")) < 60
        assert all(sock.recv(12).startswith(b"HTTP/1.1 ") for sock in waiting)


def test_a_process_that_cannot_be_killed_fails_stop_and_removal_with_the_reason(engine: Engine, tmp_path: Path) -> None:
    with mounted_share(tmp_path / "share") as share:
        for name in ("stopped", "removed"):
            engine.cli("run", "-d", "--name", name, "-v", f"{share.path}:/m", "busybox", "sleep", "1000")
        share.drops_requests = True
        for name in ("stopped", "removed"):
            engine.cli("exec", "-d", name, "stat", "/m")
        engine.wait_for(lambda: share.dropped >= 2)
        with send(engine, "POST /containers/stopped/stop?t=0") as stop:
            removal = engine.cli("rm", "-f", "removed", check=False).stderr
            assert stop.recv(4096).startswith(b"HTTP/1.1 500")
        assert "did not receive an exit event: stat (pid " in removal
        for verb in ("kill", "restart"):
            assert "did not receive an exit event" in engine.cli(verb, "stopped", check=False).stderr
        assert "(state D)" in engine.replay("why", "stopped").stdout
    engine.wait_for(lambda: engine.request("GET", "/containers/removed/json")[0] == 404)


def test_a_restart_policy_outlasts_a_volume_whose_share_has_died(engine: Engine, tmp_path: Path) -> None:
    with mounted_share(tmp_path / "nas") as share:
        engine.cli("volume", "create", "-o", "type=none", "-o", "o=bind", "-o", f"device={share.path}", "nas")
        for name in ("idle", "app"):
            engine.cli(
                "run", "-d", "--name", name, "--restart=always", "-v", "nas:/m:nocopy", "busybox", "sleep", "1000"
            )
        share.disconnect()
    with mounted("-t", "tmpfs", "tmpfs", share.path):  # The share is back.
        (share.path / "file").touch()
        os.kill(engine.json("/containers/app/json")["State"]["Pid"], signal.SIGKILL)
        engine.wait_for(lambda: "is disconnected" in engine.json("/containers/app/json")["State"]["Error"])
        engine.cli("rm", "-f", "idle")
        engine.wait_for(lambda: engine.json("/containers/app/json")["State"]["Status"] == "running")
        assert engine.out("exec", "app", "ls", "/m") == "file"
