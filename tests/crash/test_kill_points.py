"""One operation at a time, interrupted after an increasing number of milliseconds: it has either happened or not."""

import contextlib
import http.client
import threading
import time
from collections.abc import Iterator

import pytest

from tests.crash.workload import ENDLESS, Workload
from tests.sampling import sample_size
from tests.support.audit import settled_without_leaks
from tests.support.commands.containers import state_of
from tests.support.engine import Engine, running_engine

pytestmark = [pytest.mark.root, pytest.mark.timeout(1800)]

STEPS = sample_size(3, long=6)
STEP_S = 0.036 / STEPS
"""A start takes 10 to 20 ms, a forced removal a little less."""


COMMIT_S = 0.15
"""A commit starts two workers."""


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    with running_engine() as engine:
        yield engine


def cut(engine: Engine, method: str, path: str, after_s: float) -> int:
    """Kill the engine this long after a request was sent. Return its status, or 0 without a response."""
    answer = [0]

    def ask() -> None:
        with contextlib.suppress(OSError, http.client.HTTPException):
            answer[0] = engine.request(method, path)[0]

    asking = threading.Thread(target=ask)
    asking.start()
    time.sleep(after_s)
    engine.kill()
    asking.join()
    engine.start()
    return answer[0]


@pytest.mark.slow
@pytest.mark.parametrize("step", range(STEPS))
def test_start_and_removal_are_atomic_under_a_kill(engine: Engine, step: int) -> None:
    command = " ".join(Workload(lines=ENDLESS).command[2:])
    engine.out("create", "--name", "victim", "-p", "80", "-v", "/anonymous", "busybox", "sh", "-c", command)
    started = cut(engine, "POST", "/containers/victim/start", step * STEP_S)
    settled_without_leaks(engine)
    state = state_of(engine, "victim")
    assert started in (0, 204)
    assert state["Running"] or (started == 0 and state["Status"] == "created"), state
    engine.request("POST", "/containers/victim/start")
    assert state_of(engine, "victim")["Running"]
    removed = cut(engine, "DELETE", "/containers/victim?force=1&v=1", step * STEP_S / 2)
    settled_without_leaks(engine)
    exists = engine.request("GET", "/containers/victim/json")[0] == 200
    assert removed in (0, 204)
    assert not (exists and removed == 204)
    if exists:
        engine.cli("rm", "-f", "-v", "victim")
    settled_without_leaks(engine)
    assert engine.json("/volumes")["Volumes"] in (None, [])


@pytest.mark.parametrize("step", range(0, STEPS, 2))
def test_a_commit_is_atomic_under_a_kill_and_the_container_keeps_running(engine: Engine, step: int) -> None:
    """The image is complete or does not exist, and the container is not frozen."""
    engine.cli("run", "-d", "--name", "victim", "busybox", "sh", "-c", "echo kept > /file; exec sleep 1000")
    engine.wait_for(lambda: engine.cli("exec", "victim", "test", "-s", "/file", check=False).returncode == 0)
    answer = cut(engine, "POST", "/commit?container=victim&repo=cut", step * COMMIT_S / STEPS)
    settled_without_leaks(engine)
    engine.wait_for(lambda: state_of(engine, "victim")["Status"] == "running")
    exists = engine.request("GET", "/images/cut/json")[0] == 200
    assert answer in (0, 201)
    assert not (answer == 201 and not exists)
    if exists:
        assert engine.out("run", "--rm", "cut", "cat", "/file") == "kept"
    engine.cli("rm", "-f", "victim")
    if exists:
        engine.cli("rmi", "cut")
    settled_without_leaks(engine)
    assert [row["RepoTags"] for row in engine.json("/images/json?all=1")] == [["busybox:latest"]]
