"""Each call of a driver fails for good in turn: every request ends, no lock stays, and what is stuck is reported."""

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import trio

from engine.lib.concurrency.backoff import RETRY_S_MAX, STUCK_AFTER_S
from engine.lib.errors import DriverError, first_of
from tests.sampling import sample_size
from tests.simulation.checkers import world_of
from tests.simulation.lives import IMAGE
from tests.simulation.machine import Behaviour
from tests.simulation.upgrade.compose import changed
from tests.simulation.upgrade.shop import CRASH, DAMAGED, FOLDER, VOLUME, WAITS, Shop, shop_file
from tests.support.audit import unsettled
from tests.support.images import layer_of
from tests.support.stories.engine import World, play

Request = tuple[str, Any]
"""A method with its path, and a body."""
ANSWER_S = 5 * 60
"""A rollback can meet a stuck step on its way, and others on its way back."""
WEB = {
    "Image": IMAGE,
    "Cmd": Behaviour().words,
    "ExposedPorts": {"80/tcp": {}},
    "HostConfig": {"Binds": ["pages:/data", "/srv/web:/config"], "PortBindings": {"80/tcp": [{"HostPort": "8080"}]}},
}
DOCKERFILE = f"FROM {IMAGE}\nCOPY file /file\nRUN {json.dumps(Behaviour(after_s=0.1).words)}\n"


def plain(*requests: str) -> list[Request]:
    return [(request, None) for request in requests]


CREATE: list[Request] = [("POST /containers/create?name=web", WEB), *plain("POST /containers/web/start")]
REMOVE = plain("DELETE /containers/web?force=1", "DELETE /volumes/pages")
FORGET = plain("POST /undo/forget?all=1")
ROLLBACK = plain("POST /upgrades/shop/rollback?with-data=1")
HISTORIES: dict[str, Sequence[Request]] = {
    "container": [
        *CREATE,
        ("POST /networks/create", {"Name": "back"}),
        ("POST /networks/back/connect", {"Container": "web"}),
        ("POST /containers/web/update", {"CpuShares": 100}),
        *plain("POST /containers/web/pause", "POST /containers/web/unpause", "POST /containers/web/restart"),
        ("POST /networks/back/disconnect", {"Container": "web"}),
        *plain("POST /containers/web/stop", "DELETE /networks/back"),
        *REMOVE,
        *FORGET,
    ],
    "undo": [*CREATE, *REMOVE, *plain("POST /undo/restore"), *REMOVE, *FORGET],
    "snapshots": [
        *CREATE,
        *plain("POST /snapshots/create?of=pages&of=/srv/web&name=one", "POST /containers/web/stop"),
        *plain("GET /snapshots/pages@one/diff", "GET /snapshots/pages@one/export"),
        ("POST /snapshots/other@two/import", b"archive"),
        ("POST /volumes/create", {"Name": "clone", "DriverOpts": {"from": "pages@one"}}),
        *plain("POST /snapshots/restore?snapshot=@one", "POST /containers/web/start", "DELETE /snapshots/@one"),
    ],
    "image": [
        ("POST /build?t=built", layer_of({"Dockerfile": DOCKERFILE.encode(), "file": b"text"})),
        *plain("DELETE /images/built", "POST /build/prune?all=1", "POST /images/prune"),
        *FORGET,
    ],
    "rollback of a volume": ROLLBACK,
    "rollback of a folder": ROLLBACK,
    "failed upgrade": [],
}


class LastingFault:
    """Lists the calls of drivers. From the call with a number on, all calls of the same method fail."""

    def __init__(self, verb: str = "", number: int = 0) -> None:
        self.verb = verb
        self._number = number
        self.calls: list[str] = []

    def install(self, world: World) -> None:
        faults = world.lives._faults
        perform = faults.perform

        async def failing(gate: Any, verb: str, effect: Callable[[], Any], **options: Any) -> Any:
            if options.get("may_fail", True):
                self.calls.append(verb)
                if verb == self.verb and self.calls.count(verb) >= self._number:
                    await trio.lowlevel.checkpoint()
                    raise DriverError(verb, f"lasting fault of {verb}", errno=5)
            return await perform(gate, verb, effect, **options)

        faults.perform = failing  # type: ignore[method-assign, assignment]


async def send(world: World, requests: Sequence[Request], *, must_succeed: bool = False) -> None:
    for request, body in requests:
        method, path = request.split()
        with trio.move_on_after(ANSWER_S) as limit:
            answer = await world.ask(method, path, body)
        assert not limit.cancelled_caught, f"{request} got no answer"
        assert b"internal error" not in answer.body, (request, answer)
        assert answer.status < 400 or not must_succeed, (request, answer)


async def check_end(world: World, fault: LastingFault) -> None:
    assert world.lives.engine is not None
    store = world.lives.engine.store
    await trio.sleep(STUCK_AFTER_S + 5)
    assert not store.views.upgrades.locked, "the project is still locked"
    if unfinished := unsettled(world_of(world.lives.disk / "events.db")) or store.views.snapshots.stuck():
        health = await world.ask("GET", "/health")
        assert health.status != 200 and b"lasting fault" in health.body, (unfinished, health)

    fault.verb = ""
    await trio.sleep(2 * RETRY_S_MAX + 5)
    await world.wait_until_settled()
    assert "stuck" not in [condition["Kind"] for condition in (await world.ask("GET", "/health")).json["Conditions"]]
    removals = [
        *(f"DELETE /containers/{state.name}?force=1" for state in store.views.containers),
        *(f"DELETE /volumes/{state.name}" for state in store.views.volumes),
    ]
    await send(world, [*plain(*removals), *FORGET], must_succeed=True)


def run(folder: Path, history: str, fault: LastingFault) -> None:
    async def story(world: World) -> None:
        await world.ask("GET", "/_ping")
        shop, file = Shop(world), shop_file(FOLDER if history.endswith("folder") else VOLUME)
        if history.startswith(("rollback", "failed upgrade")):
            await shop.install(file)
        if history.startswith("rollback"):
            await shop.upgrade(changed(file, "app", writes=DAMAGED))
        fault.install(world)
        if history == "failed upgrade":
            with trio.move_on_after(2 * ANSWER_S) as limit:
                await shop.upgrade(changed(file, "app", writes=DAMAGED, behaviour=CRASH))
            assert not limit.cancelled_caught, "the upgrade has not ended"
        await send(world, HISTORIES[history], must_succeed=not fault.verb)
        if fault.verb:
            await check_end(world, fault)

    folder.mkdir()
    play(folder, story, **WAITS)


@pytest.mark.parametrize(
    ("history", "verb"),
    [("container", "discard rootfs"), ("undo", "restore volume"), ("rollback of a volume", "leave")],
)
@pytest.mark.core
def test_a_step_that_cannot_be_undone_is_reported_and_completed_later(tmp_path: Path, history: str, verb: str) -> None:
    run(tmp_path / "engine", history, LastingFault(verb))


@pytest.mark.slow
@pytest.mark.parametrize("history", HISTORIES)
def test_every_request_ends_whichever_call_fails_for_good(tmp_path: Path, history: str) -> None:
    """The suite lets each method fail from its first call on, and the trial `long` also from each later call."""
    run(tmp_path / "healthy", history, healthy := LastingFault())
    failures = []
    for verb in sorted(set(healthy.calls)):
        for number in range(1, min(healthy.calls.count(verb), sample_size(1, long=100)) + 1):
            try:
                run(tmp_path / f"{verb}-{number}", history, LastingFault(verb, number))
            except* AssertionError as errors:
                failures.append(f"{verb}, from call {number}: {first_of(errors)}")
    assert not failures, "\n".join(failures)
