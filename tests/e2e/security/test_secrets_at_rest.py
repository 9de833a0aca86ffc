"""Passwords in options and in the output of health checks work, but are nowhere in the clear on the engine's disk."""

import contextlib
import http.client
import json
import sqlite3
import subprocess
import time
from urllib.parse import quote

import pytest

from tests.support.engine import Engine

pytestmark = pytest.mark.root
SIZE = "size=7340032"
"""Stands for a password: the mount shows whether it has arrived."""
MOUNT = f"target=/b,volume-opt=type=tmpfs,volume-opt=device=tmpfs,volume-opt=o={SIZE}"


def assert_not_stored(engine: Engine, secret: str) -> None:
    for path in (*engine.data_root.glob("*.db*"), *engine.data_root.glob("cluster/*.db*")):
        assert secret.encode() not in path.read_bytes(), path
    assert secret not in engine.replay("export").stdout


def volume_keys(engine: Engine) -> int:
    with contextlib.closing(sqlite3.connect(engine.data_root / "keys.db")) as keys:
        return keys.execute("SELECT count(*) FROM keys WHERE owner LIKE 'volume:%'").fetchone()[0]


def test_options_of_volumes_are_encrypted_and_erased_with_them(engine: Engine) -> None:
    for _ in range(2):
        engine.cli("volume", "create", "-o", "type=tmpfs", "-o", "device=tmpfs", "-o", f"o={SIZE}", "share")
    engine.cli("create", "--name", "user", "-v", "share:/a", "--mount", MOUNT, "busybox", "df", "-k", "/a", "/b")
    assert volume_keys(engine) == 2
    engine.restart()
    assert engine.out("start", "-a", "user").count(" 7168 ") >= 2
    assert engine.json("/volumes/share")["Options"]["o"] == SIZE
    mount = engine.json("/containers/user/json")["HostConfig"]["Mounts"][0]
    assert mount["VolumeOptions"]["DriverConfig"]["Options"]["o"] == SIZE
    assert_not_stored(engine, SIZE)
    engine.cli("rm", "-v", "user")
    engine.cli("volume", "rm", "share")
    assert volume_keys(engine) == 2
    engine.forget()
    assert volume_keys(engine) == 0


def test_the_output_of_a_health_check_is_encrypted(engine: Engine) -> None:
    check = ("--health-cmd", "echo $PASSWORD; false", "--health-interval", "100ms", "--health-retries", "1")
    engine.cli("run", "-d", "--name", "sick", "-e", "PASSWORD=swordfish", *check, "busybox", "sleep", "1000")
    engine.wait_for(lambda: engine.json("/containers/sick/json")["State"]["Health"]["Status"] == "unhealthy")
    assert "said 'swordfish'" in engine.replay("why", "sick").stdout
    engine.cli("kill", "sick")
    assert engine.json("/containers/sick/json")["State"]["Health"]["Log"][0]["Output"] == "swordfish\n"
    assert_not_stored(engine, "swordfish")
    engine.cli("rm", "sick")


def test_arguments_and_annotations_are_encrypted_and_clients_still_get_them(engine: Engine) -> None:
    script = "echo $0; exec sleep 1000"
    label = "annotation.manifest=starfish"
    options = ("--health-cmd", "test starfish = star''fish", "--health-interval", "100ms", "-l", label)
    engine.cli("create", "--name", "cache", *options, "--entrypoint", "sh", "busybox", "-c", script, "starfish")
    engine.cli("rm", "cache")
    engine.restart()
    assert engine.post("/undo/restore")["Errors"] == []
    engine.cli("start", "cache")
    engine.wait_for(lambda: engine.json("/containers/cache/json")["State"]["Health"]["Status"] == "healthy")
    assert engine.out("logs", "cache") == "starfish"
    inspected = engine.json("/containers/cache/json")
    assert inspected["Args"] == inspected["Config"]["Cmd"] == ["-c", script, "starfish"]
    assert "starfish" in inspected["Config"]["Healthcheck"]["Test"][1]
    listed = engine.out("ps", "--no-trunc", "--filter", f"label={label}", "--format", "{{.Command}} {{.Labels}}")
    assert listed.count("starfish") == 2
    assert engine.json("/system/df?verbose=1&type=container")["ContainerUsage"]["Items"][0]["Command"].endswith("fish")
    assert label in engine.out("events", "--since=1h", f"--until={time.time():.6f}", f"--filter=label={label}")
    engine.cli("kill", "cache")
    engine.cli("container", "prune", "-f", "--filter", f"label!={label}")
    assert "sh '<sealed>'" in engine.replay("sql", "select command from containers").stdout
    assert_not_stored(engine, "starfish")
    engine.cli("commit", "cache", "saved")
    assert engine.json("/images/saved/json")["Config"]["Cmd"] == ["-c", script, "starfish"]
    engine.cli("rm", "cache")
    engine.cli("rmi", "saved")


@pytest.mark.core
def test_subscribers_get_a_label_until_its_container_is_destroyed_and_nobody_after_its_erasure(engine: Engine) -> None:
    def past_events() -> str:
        return engine.out("events", "--since=1h", f"--until={time.time():.6f}", "--filter=container=board")

    def with_label(subscription: http.client.HTTPResponse) -> list[str]:
        """Return the actions up to `destroy` that have the real label."""
        actions = []
        for message in map(json.loads, subscription):
            if message["Actor"]["Attributes"].get("widget.key") == "seahorse":
                actions.append(message["Action"])
            if (message["Action"], message["Actor"]["Attributes"].get("name")) == ("destroy", "board"):
                return actions
        raise AssertionError(actions)

    with engine.answering("GET", "/events") as slow:
        for number in range(3):  # Their messages fill its socket, so that it gets the others after the erasure.
            engine.post("/containers/create", {"Image": "busybox", "Labels": {"filler": str(number) * 500_000}})
        with engine.answering("GET", "/events?filters=" + quote('{"label":["widget.key=seahorse"]}')) as prompt:
            engine.cli("run", "-d", "--name", "board", "-l", "widget.key=seahorse", "busybox", "true")
            engine.cli("wait", "board")
            assert engine.out("ps", "-a", "--filter=label=widget.key=seahorse", "--format={{.Names}}") == "board"
            engine.cli("rm", "board")
            assert with_label(prompt) == ["create", "start", "die", "destroy"]
        assert past_events().count("widget.key=seahorse") == 4, "`docker undo` can still restore it"
        engine.forget()
        assert past_events().count("widget.key=<sealed>") == 4
        assert with_label(slow) == ["create", "start", "die", "destroy"]
    assert "seahorse" not in past_events()
    engine.cli("container", "prune", "--force", "--filter=label=filler")
    engine.restart()
    assert_not_stored(engine, "seahorse")


def test_options_of_the_volumes_of_a_service_are_encrypted(engine: Engine) -> None:
    engine.cli("swarm", "init", "--advertise-addr", "127.0.0.1")
    command = ("busybox", "sh", "-c", "df -k /b; sleep 1000")
    options = ("-d", "--no-resolve-image", "--stop-grace-period", "0s", "--name", "shared", "--mount", MOUNT)
    engine.cli("service", "create", *options, *command)
    engine.wait_for(lambda: " 7168 " in engine.out("service", "logs", "shared"))
    assert SIZE in engine.out("service", "inspect", "shared")
    assert_not_stored(engine, SIZE)
    engine.cli("swarm", "leave", "--force")


def test_forgetting_erases_secrets_but_leaves_the_names_of_labels_and_programs_in_the_log(engine: Engine) -> None:
    """docs/guides/undo.md lists it."""
    engine.cli("volume", "create", "-o", "type=cifs", "-o", "device=//nas/share?password=swordfish", "nas")
    assert engine.json("/volumes/nas")["Options"]["device"] == "//nas/share?password=swordfish"
    engine.cli(
        "create", "--name", "job", "-e", "A=swordfish", "-l", "public-label=swordfish", "busybox", "public-program"
    )
    engine.cli("rm", "job")
    engine.cli("volume", "rm", "nas")
    engine.forget()
    assert_not_stored(engine, "swordfish")
    exported = engine.replay("export").stdout
    assert "public-label" in exported and "public-program" in exported


def test_no_other_user_can_read_a_file_of_the_roots_not_even_with_group_0(engine: Engine) -> None:
    engine.cli("run", "-d", "--name", "web", "-v", "data:/data", "busybox", "sleep", "1000")
    engine.root.chmod(0o755)
    for name in ("views.db", "views-events.db"):
        (engine.data_root / name).chmod(0o644)  # as 0.2.0 created them
    engine.restart()
    paths = [str(path) for root in (engine.data_root, engine.exec_root) for path in root.rglob("*")]
    script = 'while read -r path; do if [ -r "$path" ] || [ -x "$path" ]; then echo "$path"; fi; done'
    user = {"user": 12345, "group": 0, "extra_groups": []}
    found = subprocess.run(["sh", "-c", script], input="\n".join([*paths, ""]), capture_output=True, text=True, **user)
    assert (found.stdout.split(), found.stderr) == ([], "")
    # With userns-remap, the containers' root may enter the data root. So its files must be closed by themselves too.
    files = [path for path in engine.data_root.iterdir() if path.is_file()]
    assert {path.name for path in files if path.stat().st_mode & 0o077} <= {"engine-id", "storage-driver"}
    engine.cli("rm", "-f", "web")
