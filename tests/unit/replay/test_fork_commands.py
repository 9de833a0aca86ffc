"""Planning with `replay fork`: a removal, another network, a drain; and requests that would be refused."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from engine.aggregates.decider import Cause
from tests.simulation.lives import CONFIG, image_of
from tests.simulation.test_regressions import World as Engine
from tests.simulation.test_regressions import play
from tests.support.images import digest
from tests.unit.replay.conftest import Replay

V2 = json.dumps({"architecture": "amd64", "os": "linux", "rootfs": {"type": "layers", "diff_ids": []}}).encode()


@pytest.fixture(scope="module")
def data_root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """`web` on network front has port 80 and volume site; `db` is on the default bridge. `late` wants port 80 too, and
    was never started."""
    directory = tmp_path_factory.mktemp("upgrade")

    async def story(engine: Engine) -> None:
        await engine.ask("POST", "/networks/create", {"Name": "front"}, status=201)
        assert engine.lives.engine is not None
        store = engine.lives.engine.store
        added = image_of(V2, "docker.io/library/app:v2", store.clock.now_ns())
        await store.log.execute(*added, cause=Cause(actor="uid=0", correlation="load"))
        bindings = {"80/tcp": [{"HostPort": "80"}]}
        await engine.create("web", NetworkMode="front", PortBindings=bindings, Binds=["site:/srv"])
        await engine.create("db")
        await engine.create("late", PortBindings=bindings)
        for name in ("web", "db"):
            await engine.ask("POST", f"/containers/{name}/start", status=204)
        await engine.wait_until_settled()

    play(directory, story)
    (log,) = directory.glob("*/events.db")
    return log.parent


@pytest.fixture
def here(data_root: Path, capsys: pytest.CaptureFixture[str]) -> Replay:
    """`replay` in the data root."""
    return Replay(data_root / "events.db", {}, capsys)


def what_if(*all_asked: str) -> tuple[str, ...]:
    return "fork", *(word for command_line in all_asked for word in ("--what-if", command_line))


def refusals(answer: dict[str, Any]) -> dict[str, str]:
    return {refusal["wish"]: refusal["message"] for refusal in answer["refused"]}


def said(answer: dict[str, Any], name: str) -> list[dict[str, Any]]:
    """Return the events with this name that occur only in the changed history."""
    return [event["data"] for event in answer["would"] if event["name"] == name]


def only(answer: dict[str, Any], name: str) -> dict[str, Any]:
    (event,) = said(answer, name)
    return event


# -- changes -----------------------------------------------------------------------------------------------------------


def test_a_start_is_planned_with_addresses_and_ports(here: Replay) -> None:
    answer = here.json(*what_if("stop web", "rm web", "start late"))
    assert answer["refused"] == []
    started = only(answer, "container.started")
    assert [(port["host_port"], port["container_port"]) for port in started["ports"]] == [(80, 80), (80, 80)]
    assert [change["kind"] for change in answer["changes"] if change["label"].startswith("container web")] == [
        "removed"
    ]
    output = here(*what_if("stop web", "start late"))
    assert "started, address 172.17.0.3, port 80 to 80/tcp  " in output, "a port of both families is told once"


def test_fork_is_deterministic(here: Replay) -> None:
    at = here.lines("log")[-1]["position"]
    all_asked = ("fork", f"@{at}", *what_if("network create one", "network create two")[1:])
    first, second = (here.json(*all_asked) for _ in range(2))
    assert first == second
    assert len({event["stream"] for event in first["would"] if event["name"] == "network.create_requested"}) == 2


def test_stopping_all_containers_releases_their_resources(here: Replay) -> None:
    answer = here.json(*what_if("stop web db"))
    assert answer["refused"] == []
    assert len(said(answer, "container.exited")) == 2
    assert len(said(answer, "network.endpoint_released")) == 2
    assert len(said(answer, "ports.released")) == 1
    output = here(*what_if("stop web db", "network rm front"))
    assert "What would have been refused" not in output
    assert "- network front" in output


def test_a_command_for_several_objects_continues_after_a_refusal(here: Replay) -> None:
    answer = here.json(*what_if("stop db", "rm web db"))
    (command_line,) = refusals(answer)
    assert command_line == "rm web"
    assert only(answer, "container.removed") is not None


def test_a_new_network_has_its_settings_and_can_be_joined(here: Replay) -> None:
    create = "network create --subnet 10.9.0.0/24 --gateway 10.9.0.254 --internal --label tier=back back"
    answer = here.json(*what_if(create, "network connect back web"))
    assert answer["refused"] == []
    settings = only(answer, "network.create_requested")["settings"]
    assert settings["pools"] == [{"subnet": "10.9.0.0/24", "gateway": "10.9.0.254", "ip_range": "", "auxiliary": {}}]
    assert only(answer, "container.connected")["endpoint"]["ipv4_address"] == "10.9.0.1"


def test_a_network_without_a_subnet_gets_the_next_free_one(here: Replay) -> None:
    answer = here.json(*what_if("network create one", "network rm front", "network create two"))
    pools = [event["settings"]["pools"][0]["subnet"] for event in said(answer, "network.create_requested")]
    assert pools == ["172.19.0.0/16", "172.20.0.0/16"]
    assert list(refusals(answer)) == ["network rm front"]


def test_a_running_container_joins_another_network_by_an_address_and_a_name(here: Replay) -> None:
    answer = here.json(*what_if("network connect --ip 172.18.0.77 --alias data front db"))
    assert answer["refused"] == []
    endpoint = only(answer, "container.connected")["endpoint"]
    assert endpoint["ipv4_address"] == "172.18.0.77"
    assert "data" in endpoint["dns_names"]


def test_an_image_gets_another_name_and_is_found_by_it(here: Replay) -> None:
    answer = here.json(*what_if("tag app:v2 app:prod", "rmi app:v2", "rmi app:prod"))
    assert answer["refused"] == []
    assert only(answer, "image.removed")["blobs"] == [digest(V2)]


def test_an_unused_image_is_removed_with_its_unshared_content(here: Replay) -> None:
    answer = here.json(*what_if("rm -f db web late", "rmi app:v2", "rmi busybox", "tag app:v2 app:v3"))
    assert refusals(answer) == {"tag app:v2 app:v3": "No such image: app:v2"}
    assert [event["blobs"] for event in said(answer, "image.removed")] == [[digest(V2)], [digest(CONFIG)]]
    assert [change["label"] for change in answer["changes"] if change["stream"].startswith("image:")] == [
        f"image {name} ({digest(config)[7:19]})"
        for config, name in sorted(((V2, "app:v2"), (CONFIG, "busybox:latest")), key=lambda pair: digest(pair[0]))
    ]


# -- refusals ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("command_line", "message"),
    [
        ("network create front", "network with name front already exists"),
        ("network create bridge", "operation is not permitted on predefined bridge network "),
        ("network create --subnet 172.18.1.0/24 back", "Pool overlaps with other one on this address space"),
        ("network create --subnet 10.9.0.1/24 back", "invalid subnet 10.9.0.1/24: it should be 10.9.0.0/24"),
        ("network create --ipv6 back", "give a --subnet"),
        ("volume create v", "volume name is too short"),
        ("network connect --ip 172.17.0.9 bridge web", "user-specified IP address is supported on user-defined"),
        ("network connect --alias a bridge web", "network-scoped aliases are only supported for user-defined"),
        ("network connect --ip 10.0.0.9 front db", "no configured subnet contains IP address 10.0.0.9"),
        ("network connect host web", "cannot connect container to host network"),
        ("tag nope app", "No such image: nope:latest"),
        ("rmi busybox", 'conflict: unable to remove repository reference "busybox" (must force) - container'),
        ("rmi nope", "No such image: nope:latest"),
    ],
)
def test_a_refusal_has_the_engines_message_and_creates_nothing(here: Replay, command_line: str, message: str) -> None:
    answer = here.json(*what_if(command_line))
    assert [key for key in ("would", "would_not", "changes") if answer[key]] == []
    assert message in refusals(answer)[command_line]


def test_a_port_that_is_taken_refuses_the_start(here: Replay) -> None:
    answer = here.json(*what_if("start late"))
    assert "Bind for 0.0.0.0:80 failed: port is already allocated" in refusals(answer)["start late"]
    assert only(answer, "container.start_failed")["exit_code"] == 128
    assert said(answer, "network.endpoint_allocated") == said(answer, "ports.reserved") == []
    again = here.json(*what_if("restart late"))
    assert refusals(again)["restart late"].startswith("Cannot restart container late: failed to set up container")


@pytest.mark.parametrize(
    ("command_line", "complaint"),
    [
        ("pull app:v3", "pull: a registry's response is not in the log"),
        ("build .", "build: the result of a build is not in the log"),
        ("run -d app:v2", "run: new containers are not supported"),
        ("create app:v2", "create: new containers are not supported"),
        ("update --mem 64m web", "unrecognized arguments: --mem"),
        ("network create --gateway 10.0.0.1 back", "every ip-range or gateway must have a corresponding subnet"),
        ("network create --subnet 10.0.0.0/24 --gateway 10.0.1.1 back", "no matching subnet for gateway 10.0.1.1"),
    ],
)
def test_invalid_or_undecidable_commands_are_refused(here: Replay, command_line: str, complaint: str) -> None:
    assert here(*what_if(command_line)) == ""
    assert here.code == 2
    assert complaint in here.complaint


def test_the_options_of_a_refused_run_are_not_shown(here: Replay) -> None:
    assert "hunter" not in here(*what_if("run -e TOKEN=hunter2 app:v2")) + here.complaint


def test_the_data_root_is_left_as_it_is(here: Replay, data_root: Path) -> None:
    def everything() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in data_root.rglob("*") if path.is_file()}

    before = everything()
    here(*what_if("rm -f web", "start late"))
    assert everything() == before


def test_later_events_are_replayed_after_the_change(here: Replay) -> None:
    """Later requests of users are repeated, and may be refused because of the change."""
    created = next(event for event in here.lines("log") if event["name"] == "container.created")
    answer = here.json("fork", f"@{created['position']}", "--what-if", "rename web db", "--until", "now")
    (refused,) = [refusal for refusal in answer["refused"] if refusal["recorded"]["name"] == "container.created"]
    assert refused["message"].startswith('Conflict. The container name "/db" is already in use')
