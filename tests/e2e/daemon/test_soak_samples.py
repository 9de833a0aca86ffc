"""What the soak test measures must not depend on the time since the engine's last task."""

import pytest

from benchmarks.soak import processes
from tests.support.engine import Engine

pytestmark = pytest.mark.root


def test_a_spare_worker_is_counted_as_soon_as_it_exists(engine: Engine) -> None:
    assert engine.process is not None
    container = engine.post("/containers/create", {"Image": "busybox", "Cmd": ["true"]})["Id"]
    assert engine.request("GET", f"/containers/{container}/archive?path=/etc/passwd")[0] == 200
    (parent,) = (pid for pid in processes.children(engine.process.pid) if processes.name(pid) == b"ishmael-sandbox")
    (server,) = processes.children(parent)

    def spares() -> set[int]:
        return {pid for pid in processes.children(server) if processes.name(pid) == b"ishmael-sandbox"}

    def is_counted() -> dict[int, bool]:
        assert engine.process is not None
        spares_before = spares()
        counted = set(processes.lasting_helpers(engine.process.pid))
        return {pid: pid in counted for pid in spares_before & spares()}  # A discarded spare may have ended meanwhile.

    assert all(engine.wait_for(is_counted).values())
