"""The additions of API 1.56 and 1.57, which the dockerd of the comparison may be too old to have."""

import json
import time

import pytest

from tests.support.engine import Engine

pytestmark = pytest.mark.root


@pytest.mark.parametrize("umask", [0, 0o027])
def test_the_first_process_execs_and_health_checks_get_the_umask(engine: Engine, umask: int) -> None:
    check = {"Test": ["CMD-SHELL", "umask"], "Interval": 10**8}
    body = {"Image": "busybox", "Cmd": ["sleep", "1000"], "Healthcheck": check, "HostConfig": {"Umask": umask}}
    engine.post("/containers/create?name=web", body)
    engine.cli("start", "web")
    assert engine.json("/containers/web/json")["HostConfig"]["Umask"] == umask
    assert engine.out("exec", "web", "grep", "Umask", "/proc/1/status") == f"Umask:\t{umask:04o}"
    assert engine.out("exec", "web", "sh", "-c", "umask") == f"{umask:04o}"
    probes = engine.wait_for(lambda: engine.json("/containers/web/json")["State"]["Health"]["Log"])
    assert probes[0]["Output"] == f"{umask:04o}\n"


@pytest.mark.parametrize("umask", [-1, 0o1000])
def test_an_invalid_umask_is_refused(engine: Engine, umask: int) -> None:
    body = {"Image": "busybox", "Cmd": ["true"], "HostConfig": {"Umask": umask}}
    status, answer = engine.request("POST", "/containers/create", body)
    assert status == 400
    assert b"invalid umask" in answer


def test_the_umask_of_an_older_client_is_discarded_with_a_warning(engine: Engine) -> None:
    created = engine.post("/v1.55/containers/create", {"Image": "busybox", "Cmd": ["true"], "HostConfig": {"Umask": 7}})
    assert "Umask" in created["Warnings"][0]
    assert "Umask" not in engine.json(f"/containers/{created['Id']}/json")["HostConfig"]


def test_containers_can_be_filtered_by_annotation(engine: Engine) -> None:
    def selected(*values: str) -> set[str]:
        return set(
            engine.out("ps", "-a", *(f"--filter=annotation={value}" for value in values), "--format={{.Names}}").split()
        )

    engine.cli("create", "--name=one", "--annotation=k=1", "--annotation=other=x", "busybox", "true")
    engine.cli("create", "--name=two", "--annotation=k=2", "busybox", "true")
    engine.cli("create", "--name=labelled", "--label=k=1", "busybox", "true")
    assert selected("k") == {"one", "two"}
    assert selected("k=2") == {"two"}
    assert selected("k", "other") == {"one"}


def restarting_of_each_exit(engine: Engine, container: str, version: str) -> list[str | None]:
    _, body = engine.request("GET", f"/v{version}/events?since=1&until={time.time():.6f}")
    exits = [message["Actor"] for message in map(json.loads, body.splitlines()) if message["Action"] == "die"]
    return [actor["Attributes"].get("restarting") for actor in exits if actor["ID"] == container]


def test_die_announces_a_restart_by_the_policy(engine: Engine) -> None:
    container = engine.out("run", "-d", "--restart=on-failure:1", "busybox", "false")
    engine.wait_for(lambda: len(restarting_of_each_exit(engine, container, "1.57")) == 2)
    assert restarting_of_each_exit(engine, container, "1.57") == ["true", None]
    assert restarting_of_each_exit(engine, container, "1.56") == [None, None]


def test_die_announces_a_requested_restart_and_none_after_a_stop(engine: Engine) -> None:
    container = engine.out("run", "-d", "--restart=always", "--stop-timeout=0", "busybox", "sleep", "1000")
    engine.cli("restart", container)
    engine.cli("stop", container)
    assert restarting_of_each_exit(engine, container, "1.57") == ["true", None]
