"""A swarm with one manager, with the real docker CLI: settings, nodes, secrets, configs, locks, and leaving it."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.engine import Engine, running_engine
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root
NO_MANAGER = "This node is not a swarm manager."


@pytest.fixture(scope="module")
def module_engine() -> Iterator[Engine]:
    with running_engine() as engine:
        engine.add_uplink()
        yield engine


@pytest.fixture
def manager(engine: Engine) -> Iterator[Engine]:
    """The engine as the only manager of a swarm."""
    engine.cli("swarm", "init")
    yield engine
    engine.request("POST", "/swarm/leave?force=1")


def refusal(engine: Engine, *command: str, data: str | None = None) -> str:
    done = engine.cli(*command, check=False, data=data)
    assert done.returncode, done.stdout
    return done.stderr.removeprefix("Error response from daemon: ").strip()


def test_a_node_without_a_swarm_says_so(engine: Engine) -> None:
    """The response is 503 for all requests that only managers can answer."""
    for path in ("/swarm", "/nodes", "/services", "/tasks", "/secrets", "/configs", "/swarm/unlockkey"):
        status, body = engine.request("GET", path)
        assert status == 503, path
        assert json.loads(body)["message"].startswith(NO_MANAGER)
    assert engine.json("/info")["Swarm"]["LocalNodeState"] == "inactive"
    assert not (engine.data_root / "cluster").exists()
    assert refusal(engine, "swarm", "leave") == "This node is not part of a swarm"


def test_init_makes_this_node_the_leader(manager: Engine) -> None:
    row = json.loads(manager.out("node", "ls", "--format", "{{json .}}"))
    assert (row["Status"], row["Availability"], row["ManagerStatus"], row["Self"]) == (
        "Ready",
        "Active",
        "Leader",
        True,
    )
    info = manager.json("/info")["Swarm"]
    assert (info["LocalNodeState"], info["NodeAddr"], info["Managers"]) == ("active", "192.0.2.2", 1)
    with manager.answering("GET", "/_ping") as ping:
        assert ping.headers["Swarm"] == "active/manager"
    assert "already part of a swarm" in refusal(manager, "swarm", "init")


def test_a_swarm_survives_an_engine_restart(manager: Engine) -> None:
    """Also after a kill -9."""
    manager.cli("secret", "create", "password", "-", data="hunter2")
    manager.cli("config", "create", "motd", "-", data="hello")
    before = manager.json("/swarm")
    manager.kill()
    manager.start()
    assert manager.json("/swarm") == before
    assert manager.out("secret", "ls", "--format", "{{.Name}}") == "password"
    assert manager.out("config", "inspect", "motd", "--format", "{{json .Spec.Data}}") == '"aGVsbG8="'


def test_a_secret_is_not_readable_in_any_file(manager: Engine) -> None:
    """Nor in any response."""
    value = "correct horse battery staple"
    secret_id = manager.out("secret", "create", "--label", "a=b", "password", "-", data=value)
    assert "Data" not in manager.json(f"/secrets/{secret_id}")["Spec"]
    assert refusal(manager, "secret", "create", "password", "-", data="x").endswith("secret password already exists")
    for path in manager.root.rglob("*"):
        assert path.is_symlink() or not path.is_file() or value.encode() not in path.read_bytes(), path
    assert manager.out("secret", "ls", "-q", "--filter", "label=a=b") == secret_id
    manager.cli("secret", "rm", "password")
    assert "secret password not found" in refusal(manager, "secret", "inspect", "password")
    manager.cli("secret", "create", "password", "-", data="again")


def test_tokens_and_the_root_are_rotated(manager: Engine) -> None:
    worker, of_manager = (manager.out("swarm", "join-token", "-q", role) for role in ("worker", "manager"))
    assert manager.out("swarm", "join-token", "-q", "--rotate", "worker") != worker
    assert manager.out("swarm", "join-token", "-q", "manager") == of_manager
    old = manager.out("swarm", "ca")
    manager.cli("swarm", "ca", "--rotate", "-q")
    assert manager.out("swarm", "ca") != old
    assert manager.out("swarm", "join-token", "-q", "manager") != of_manager, "tokens name the root"


def test_locked_managers_require_their_key_after_a_restart(manager: Engine) -> None:
    manager.cli("secret", "create", "password", "-", data="hunter2")
    manager.cli("swarm", "update", "--autolock=true")
    key = manager.out("swarm", "unlock-key", "-q")
    manager.restart()
    assert "Swarm is encrypted and needs to be unlocked" in refusal(manager, "node", "ls")
    assert manager.json("/info")["Swarm"]["LocalNodeState"] == "locked"
    assert manager.request("POST", "/swarm/unlock", {"UnlockKey": "SWMKEY-1-" + "A" * 43})[0] == 401
    assert manager.request("POST", "/swarm/unlock", {"UnlockKey": "rubbish"})[0] == 400
    manager.post("/swarm/unlock", {"UnlockKey": key})
    assert manager.out("secret", "ls", "--format", "{{.Name}}") == "password"
    assert manager.request("POST", "/swarm/unlock", {"UnlockKey": key})[0] == 409
    manager.cli("swarm", "update", "--autolock=false")
    manager.restart()
    assert manager.out("secret", "ls", "--format", "{{.Name}}") == "password"


def test_the_last_manager_neither_leaves_nor_is_demoted_nor_removed(manager: Engine) -> None:
    node = manager.out("node", "ls", "-q")
    assert "Removing the last manager erases all current state" in refusal(manager, "swarm", "leave")
    assert "attempting to demote the last manager of the swarm" in refusal(manager, "node", "demote", node)
    assert "must be demoted to worker before removal" in refusal(manager, "node", "rm", "--force", node)
    manager.cli("swarm", "leave", "--force")
    assert refusal(manager, "node", "ls").startswith(NO_MANAGER)
    assert not (manager.data_root / "cluster").exists()


@pytest.mark.slow
def test_a_local_network_cannot_take_the_name_of_an_overlay_network(manager: Engine) -> None:
    manager.cli("network", "create", "--driver=overlay", "proxy")
    assert refusal(manager, "network", "create", "proxy").endswith("network with name proxy already exists")
    manager.cli("network", "rm", "proxy")
    manager.cli("network", "create", "proxy")
    manager.cli("network", "rm", "proxy")


@pytest.mark.slow
def test_events_of_an_overlay_network_have_the_scope_swarm(manager: Engine) -> None:
    network = manager.out("network", "create", "--driver=overlay", "wide")
    manager.cli("network", "rm", network)
    events = ("events", "--since=1h", "--until=0s", "--filter=scope=swarm", f"--filter=network={network}")
    manager.wait_for(lambda: manager.out(*events, "--format={{.Action}}").split() == ["create", "remove"])


@pytest.mark.slow
def test_cluster_events_appear_in_the_ordinary_event_stream(manager: Engine) -> None:
    """With the scope `swarm`, and in the log after a restart."""
    node = manager.out("node", "ls", "-q")
    manager.cli("node", "update", "--availability", "drain", node)
    secret = manager.out("secret", "create", "password", "-", data="x")
    manager.cli("secret", "rm", secret)

    def node_events() -> list[tuple[str, str, dict[str, str]]]:
        lines = manager.out("events", "--since", "1h", "--until", "0s", "--filter", "scope=swarm", "--format", "json")
        messages = [json.loads(line) for line in lines.splitlines()]
        return [
            (message["Type"], message["Action"], message["Actor"]["Attributes"])
            for message in messages
            if message["Actor"]["ID"] in (node, secret)
        ]

    manager.wait_for(lambda: ("secret", "remove", {"name": "password"}) in node_events())
    assert [event[:2] for event in node_events()][-3:] == [
        ("node", "update"),
        ("secret", "create"),
        ("secret", "remove"),
    ]
    assert node_events()[-3][2].items() >= {"availability.old": "active", "availability.new": "drain"}.items()
    before = node_events()
    manager.restart()
    assert node_events() == before


def test_replay_reads_the_log_of_the_cluster(manager: Engine) -> None:
    """With the same questions as the node's own."""
    node = manager.out("node", "ls", "-q")
    manager.cli("secret", "create", "password", "-", data="hunter2")
    manager.cli("node", "update", "--availability", "drain", node)

    def ask(*question: str) -> str:
        done = manager.replay("--log", str(manager.data_root / "cluster"), *question)
        assert done.returncode == 0, done.stderr
        return done.stdout

    manager.wait_for(lambda: "drain" in ask("log", node))
    assert "created" in ask("log", "password")
    assert "hunter2" not in ask("log")
    assert f"by {Path(tool('docker')).resolve()} " in ask("blame", node, "spec.availability")
    assert "intact" in ask("verify")


def test_bad_requests_change_nothing(manager: Engine) -> None:
    """With Docker's message."""
    before = manager.json("/swarm")
    spec, version = before["Spec"], before["Version"]["Index"]
    for method, path, body, status, message in (
        ("POST", "/swarm/update", spec, 400, "invalid swarm version ''"),
        ("POST", f"/swarm/update?version={version + 1}", spec, 500, "update out of sequence"),
        ("POST", f"/swarm/update?version={version}&rotateWorkerToken=maybe", spec, 400, "invalid value for rotate"),
        ("POST", f"/swarm/update?version={version}", {**spec, "Name": "x"}, 400, 'must be named "default"'),
        ("POST", "/secrets/create", {"Name": "a"}, 400, "larger than 0 and less than 512000 bytes"),
        ("POST", "/secrets/create", {"Name": "a b", "Data": "eA=="}, 400, "invalid name"),
        ("POST", "/secrets/create", {"Name": "a", "Data": "%%"}, 400, "illegal base64"),
        ("GET", "/nodes?filters={%22role%22:[%22king%22]}", None, 500, "Invalid role filter: 'king'"),
        ("GET", "/secrets/nosuch", None, 404, "secret nosuch not found"),
        ("GET", "/services/none", None, 404, "service none not found"),
    ):
        answered, answer = manager.request(method, path, body)
        assert (answered, message in json.loads(answer)["message"]) == (status, True), (path, answer)
    assert manager.json("/swarm") == before
