"""Passwords in options and in the output of health checks work, but are nowhere in the clear on the engine's disk."""

from __future__ import annotations

import contextlib
import sqlite3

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


def test_options_of_the_volumes_of_a_service_are_encrypted(engine: Engine) -> None:
    engine.cli("swarm", "init", "--advertise-addr", "127.0.0.1")
    command = ("busybox", "sh", "-c", "df -k /b; sleep 1000")
    options = ("-d", "--no-resolve-image", "--stop-grace-period", "0s", "--name", "shared", "--mount", MOUNT)
    engine.cli("service", "create", *options, *command)
    engine.wait_for(lambda: " 7168 " in engine.out("service", "logs", "shared"))
    assert SIZE in engine.out("service", "inspect", "shared")
    assert_not_stored(engine, SIZE)
    engine.cli("swarm", "leave", "--force")
