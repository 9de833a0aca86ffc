"""Every operation × every point × each process that dies: the engine, its supervisor, or both.

The points are those of an undisturbed run of the operation: before and after each append to the log and each call of a
driver, and the first call of each function of the supervisor and of its child processes. Afterwards the state is that
before or after the operation, acknowledged changes are kept, no intent is open, nothing is left over, the log verifies,
and the operation can be repeated. A repeated build succeeds, and runs none of its finished steps again.

`make trial NAME=crash PART=matrix` tries all of them. Otherwise a sample is drawn with `ISHMAEL_SEED`.
"""

import contextlib
import copy
import http.client
import os
import random
import re
import signal
import threading
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from engine.aggregates.builder.build import BuildStepDone
from replay.verify.hash_chain import verify
from tests.crash.points.control import VARIABLE, Control
from tests.crash.points.operations import OPERATIONS, Action, Buildx, Place, look, tidy
from tests.deadlines import PATIENCE
from tests.sampling import SEED, sample_size
from tests.support.audit import TRASH, events_of, settled_without_leaks
from tests.support.engine import Engine
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import running_registry

pytestmark = [pytest.mark.root, pytest.mark.timeout(7200)]

SAMPLE = sample_size(1, long=2)
"""The number of points of each operation in a sample."""
PART = os.environ.get("ISHMAEL_CRASH_PART", "")
"""For example, 1/4 tries every point of every fourth operation. Without it, all get a sample."""
SHARE, SHARES = map(int, (PART or "1/1").split("/"))
ONLY = os.environ.get("ISHMAEL_CRASH_ONLY", "")
"""A regular expression that chooses among the deaths, each written as `point: victim`."""
VICTIMS = ("engine", "supervisor", "both")
AUTOMATIC = "roll back automatically"
ANSWER_S = 40.0 * PATIENCE
FIRST_POINTS = {"before append", "after append"}
"""Every operation has these points."""
REHEARSALS_MAX = 4
DEATHS_PER_ENGINE = 30
"""The checks after each death read the whole log, so a long series starts again with an empty one."""
FAILURES_MAX = 5
"""After this many failures on one engine, its other points are skipped."""
TOLD = 3000
"""The number of characters of the engine's log that are printed with each failure."""


class PointedEngine(Engine):
    """An engine and a supervisor that can be stopped at a point."""

    module = "tests.crash.points.engine"

    def __init__(self) -> None:
        super().__init__()
        self.control = Control(str(self.root / "points"))

    @property
    def process_environment(self) -> dict[str, str]:
        return {**os.environ, VARIABLE: str(self.root / "points"), "PYTHONPATH": str(self.source)}


class Request(threading.Thread):
    """One request, and its status; 0 without a response."""

    def __init__(self, engine: Engine, call: Action) -> None:
        super().__init__(daemon=True)
        self._engine, self._call = engine, call
        self.status, self.answer = 0, b""

    def run(self) -> None:
        with contextlib.suppress(OSError, http.client.HTTPException):
            self.status, self.answer = self._call.send(self._engine)

    @property
    def acknowledged(self) -> bool:
        return 200 <= self.status < 300 and b'"errorDetail"' not in self.answer


@contextlib.contextmanager
def running_place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Place]:
    engine = PointedEngine()
    with standing_in(engine.name), running_registry(tmp_path_factory.mktemp("registry")) as registry:
        try:
            engine.start()
            engine.load_busybox()
            yield Place(engine, registry)
            settled_without_leaks(engine)
        finally:
            engine.control.disarm()
            engine.close()


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Place]:
    if os.geteuid() != 0:
        pytest.skip("needs root")
    with running_place(tmp_path_factory) as shared:
        yield shared


def rehearse(place: Place, operation: str) -> tuple[list[str], dict[str, Any], dict[str, Any]]:
    """Execute the operation undisturbed. Return its points, and the state before and after it."""
    control = place.engine.control  # type: ignore[attr-defined]
    call = OPERATIONS[operation](place)
    before = look(place.engine)
    control.arm()
    request = Request(place.engine, call)
    request.start()
    request.join(ANSWER_S)
    settled_without_leaks(place.engine, besides=TRASH)
    control.disarm()
    assert request.status, f"{operation} was not answered"
    assert request.acknowledged or "build" not in operation, request.answer
    behind = look(place.engine)
    tidy(place)
    return control.names(), before, behind


def strike(place: Place, operation: str, point: str, victim: str) -> tuple[Request, Action, bool]:
    """Execute the operation with a death at a point. Also return whether the point was reached, because runs differ
    slightly."""
    engine, control = place.engine, place.engine.control  # type: ignore[attr-defined]
    call = OPERATIONS[operation](place)
    control.arm(point)
    request = Request(engine, call)
    request.start()
    deadline = time.monotonic() + 10
    while not control.hit and (request.is_alive() or time.monotonic() < deadline - 8) and time.monotonic() < deadline:
        time.sleep(0.002)
    met = control.hit
    if met and victim != "engine":
        engine.end_supervisor()
    if met and victim != "supervisor":
        assert engine.process is not None
        os.kill(engine.process.pid, signal.SIGKILL)
        engine.process.wait()
    control.disarm()
    if met and victim != "supervisor":
        engine.start()
    request.join(ANSWER_S)
    assert not request.is_alive(), f"{operation} hangs"
    return request, call, met


def check(place: Place, request: Request, call: Action, victim: str, before: Any, behind: Any) -> None:
    settled_without_leaks(place.engine, besides=TRASH)
    now = look(place.engine)
    allowed = [behind] if request.acknowledged else [before, behind]
    if victim != "engine":
        allowed += [without_supervisor(world, now) for world in allowed]
    assert now in allowed, f"{request.status} {request.answer[:300]!r}: {now}, not one of {allowed}"
    verified = verify(place.engine.data_root / "events.db")
    assert verified.whole, verified.findings
    status, answer = call.send(place.engine)
    if isinstance(call, Buildx) or call.path.startswith("/build"):
        assert status == 200 and b'"errorDetail"' not in answer, answer
        check_builds(place)
    assert status in (200, 201, 204, 304, 400, 403, 404, 409) or b"is not" in answer, (status, answer)
    tidy(place)


def check_builds(place: Place) -> None:
    """No step has run to its end twice, and a prune leaves nothing. Every build has a context of its own."""
    events = (recorded.event for recorded in events_of(place.engine))
    runs = Counter(event.step.key for event in events if isinstance(event, BuildStepDone) and not event.found)
    assert set(runs.values()) == {1}, "a finished step ran again"
    root, deadline = place.engine.data_root, time.monotonic() + ANSWER_S
    while leftovers := [*root.glob("builds/*/diff"), *root.glob("cache-mounts/*")]:
        assert time.monotonic() < deadline, leftovers
        place.do("POST", "/build/prune?all=1")


def without_supervisor(world: dict[str, Any], now: dict[str, Any]) -> dict[str, Any]:
    """Return the state, with running containers ended, because the death of a supervisor may end its containers."""
    changed = copy.deepcopy(world)
    for name, container in changed["containers"].items():
        if container["status"] in ("running", "paused") and now["containers"].get(name, {}).get("status") == "exited":
            container["status"] = "exited"
    return changed


@pytest.mark.slow
@pytest.mark.parametrize("operation", list(OPERATIONS)[SHARE - 1 :: SHARES])
def test_any_process_can_die_at_any_point_of_an_operation(
    place: Place, operation: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    chance = random.Random(f"{SEED}/{operation}")
    points, before, behind = rehearse(place, operation)
    for _ in range(REHEARSALS_MAX - 1):
        if set(points) >= FIRST_POINTS:
            break
        # Programs that reach a point at the same time overwrite each other's entry
        points, before, behind = rehearse(place, operation)
    assert set(points) >= FIRST_POINTS, points
    if operation.startswith("buildx") or operation == AUTOMATIC:  # the supervisor does as in `build` or `roll back`
        points = [point for point in points if not point.startswith("in ")]
    # A push starts no process, and an update whose exit code is lost with the supervisor has not failed.
    victims = ("engine",) if operation in ("buildx with push", AUTOMATIC) else VICTIMS
    cases = [(point, victim) for point in points for victim in victims if re.search(ONLY, f"{point}: {victim}")]
    if not PART:
        cases = chance.sample(cases, min(SAMPLE, len(cases)))
    if len(cases) <= DEATHS_PER_ENGINE:
        met = try_deaths(place, operation, cases, before, behind)
    else:
        met = 0
        for first in range(0, len(cases), DEATHS_PER_ENGINE):
            with running_place(tmp_path_factory) as fresh:
                _, before, behind = rehearse(fresh, operation)
                met += try_deaths(fresh, operation, cases[first : first + DEATHS_PER_ENGINE], before, behind)
    assert met >= len(cases) * 0.5 or len(cases) < 6, f"only {met} of {len(cases)} points were met again"


def try_deaths(place: Place, operation: str, cases: list[tuple[str, str]], before: Any, behind: Any) -> int:
    """Try each (point, victim), and check the state afterwards. Return how many of the points were reached."""
    met, failures = 0, list[str]()
    for point, victim in cases:
        try:
            request, call, hit = strike(place, operation, point, victim)
            check(place, request, call, victim, before, behind)
            met += hit
        except Exception as error:
            output = place.engine.log.read_text()[-TOLD:]
            print(operation, point, victim, repr(error), flush=True)
            failures.append(f"ISHMAEL_SEED={SEED}: {operation}, {point!r}, {victim} killed: {error!r}\n{output}")
            if len(failures) == FAILURES_MAX:
                break
            revive(place)
            tidy(place)
    assert not failures, "\n\n".join(failures)
    return met


def revive(place: Place) -> None:
    """Start an engine again if a failure has ended it."""
    try:
        assert place.engine.request("GET", "/_ping")[0] == 200
    except (OSError, http.client.HTTPException, AssertionError) as error:
        print(f"the engine is gone: {error!r}", flush=True)
        process = place.engine.process
        assert process is not None
        process.kill()
        process.wait()
        place.engine.start()


@pytest.mark.parametrize(
    ("operation", "point", "victim"),
    [
        ("stop", "in cgroups.remove", "supervisor"),  # the next supervisor did not know the cgroup
        ("execute", "before append", "engine"),  # the copier had the client, but its exec was neither started nor ended
        ("execute", "before runtime.execute", "engine"),
        ("roll back", "in report.child_fds", "supervisor"),  # the old container was created, but not started
    ],
)
def test_kill_points_that_once_leaked_resources_are_clean(
    place: Place, operation: str, point: str, victim: str
) -> None:
    _, before, behind = rehearse(place, operation)
    request, call, met = strike(place, operation, point, victim)
    check(place, request, call, victim, before, behind)
    assert met, "the point has another name now"


@pytest.mark.slow
def test_deaths_while_a_process_waits_at_its_gate(place: Place) -> None:
    _, before, behind = rehearse(place, "start")
    for victim in VICTIMS:
        request, call, met = strike(place, "start", "after sandboxes.join", victim)
        check(place, request, call, victim, before, behind)
        assert met, "the point has another name now"
