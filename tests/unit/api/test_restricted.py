"""The configuration of restricted sockets, their lists of fields, and the pacing of their clients."""

import json
import socket
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from engine.aggregates.container.events import ContainerPaused
from engine.api.http.listener import serve_api
from engine.api.restricted import fields
from engine.api.restricted.grants import GRANTS, allowed_actions
from engine.api.restricted.guard import LIMITS, Guard
from engine.api.restricted.pacing import BURST_S, CLIENTS_KEPT, Budgets
from engine.api.risks import RISKS, Risk
from engine.cli import main
from engine.config.daemon import ConfigError, DaemonConfig
from engine.config.sockets import SocketConfig
from engine.daemon.listeners import restricted_listeners
from engine.projections.events.feed import EventsFeed
from tests.support.parts.events_feed import CID, Story, created
from tests.unit.api.harness import small_app, store


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ({"allow": ["container.create"]}, "cannot allow container.create"),
        ({"allow": ["read-only", "container.exec", "build.run"]}, "cannot allow build.run, container.exec"),
        ({"allow": ["container.*egress"]}, "cannot allow container.egress, container.set-egress"),
        ({"allow": ["*.kill"]}, "cannot allow exec.kill"),
        ({"allow": ["*"]}, "cannot allow backup.check"),
        ({"deny": ["volume.lits"]}, "no action matches volume.lits"),
        ({"path": "docker.sock"}, "must be absolute"),
        ({"mode": "rw"}, "must be octal"),
        ({"readonly": True}, "unknown field"),
    ],
)
def test_invalid_entries_are_refused(
    entry: dict[str, object], message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (file := tmp_path / "daemon.json").write_text(json.dumps({"sockets": [{"path": "/run/a.sock", **entry}]}))
    assert main.main(["--validate", f"--config-file={file}"]) == 1
    assert message in capsys.readouterr().err


def test_deny_takes_precedence() -> None:
    entry = SocketConfig(path="/a", allow=("container.st*",), deny=("container.start",))
    assert allowed_actions(entry) == {"system.ping", "container.stats", "container.stop"}


def test_nothing_that_leads_to_root_can_be_granted() -> None:
    assert not [action for action in GRANTS if RISKS[action] is Risk.ROOT]


def test_the_path_of_a_socket_with_all_rights_is_refused(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(tmp_path)
    config = DaemonConfig(sockets=(SocketConfig(path=f"{tmp_path}/link/a"),))
    with socket.socket(socket.AF_UNIX) as unrestricted:
        unrestricted.bind(f"{tmp_path}/a")
        with pytest.raises(ConfigError, match="unrestricted socket"), restricted_listeners(config, [], [unrestricted]):
            pass


def test_new_fields_are_hidden_at_every_depth() -> None:
    document = {"New": 1, "Name": {"New": 1}, "Mounts": [{"RW": True, "New": 1}], "Config": {"Labels": {"a": "b"}}}
    shown = {"Name": {}, "Mounts": [{"RW": True}], "Config": {"Labels": {"a": "b"}}}
    assert fields.select(document, fields.CONTAINER) == shown


def test_a_client_over_its_budget_waits_and_others_do_not() -> None:
    async def scenario() -> None:
        budgets = Budgets()
        budgets.of("greedy").spend(BURST_S + 10)
        for other in range(2 * CLIENTS_KEPT):
            await budgets.of(other).wait()
        assert trio.current_time() == 0
        await budgets.of("greedy").wait()
        assert trio.current_time() == 10

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize(
    ("head", "body", "count", "status"),
    [
        ("GET /_ping HTTP/1.1\r\nContent-Length: 100", "x" * 100, 60, 403),
        (f"GET /{'x' * 20_000} HTTP/1.1", "", 60, 400),
        (f"GET /_ping HTTP/1.1\r\nPadding: {'x' * 50_000}", "", 60, 200),
        (f"GET /events?until=9999&filters={json.dumps({'type': ['none']}).replace(' ', '')} HTTP/1.1", "", 20, 200),
    ],
    ids=["a body", "a long path", "a large head", "a search of old events"],
)
def test_costly_requests_are_slowed_down(tmp_path: Path, head: str, body: str, count: int, status: int) -> None:
    feed = EventsFeed()
    Story(feed).happen(f"container:{CID}", created(), *(ContainerPaused(at=1),) * 1000)
    app = small_app(store(views=msgspec.structs.replace(store().views, events=feed)))

    async def record(*_: object) -> None:
        pass

    refusals: Any = SimpleNamespace(record=record)
    guard = Guard(SocketConfig(path=str(tmp_path / "s")), refusals)

    async def scenario(listener: socket.socket) -> float:
        async with trio.open_nursery() as nursery:
            await nursery.start(partial(serve_api, app, [listener], limits=LIMITS, restriction=guard))
            for _ in range(count):
                async with await trio.open_unix_socket(tmp_path / "s") as client:
                    await client.send_all(f"{head}\r\nHost: a\r\nConnection: close\r\n\r\n{body}".encode())
                    assert b"".join([data async for data in client]).startswith(b"HTTP/1.1 %d" % status)
            waited_s = trio.current_time()
            nursery.cancel_scope.cancel()
        return waited_s

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "s"))
        listener.listen()
        assert trio.run(scenario, listener, clock=trio.testing.MockClock(autojump_threshold=0)) > 0.5


def test_a_container_is_shown_to_have_a_command_but_not_which() -> None:
    document = {"Config": {"Cmd": ["serve", "--password=secret"], "Entrypoint": None}}
    assert fields.select(document, fields.CONTAINER) == {"Config": {"Cmd": ["(hidden)"], "Entrypoint": None}}
