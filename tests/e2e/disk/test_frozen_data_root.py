"""A frozen data root is the slowest disk: every write waits. Whatever needs no write keeps working."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.deadlines import DEADLINE_S
from tests.e2e.disk.small_disk import MB, engine_on_small_disk
from tests.support.engine import Engine

pytestmark = [pytest.mark.root, pytest.mark.slow]
READS = ("/_ping", "/containers/json?all=1", "/containers/web/json", "/images/json", "/networks", "/volumes", "/info")
CHANGES = (
    ("POST", "/containers/create?name=new", {"Image": "busybox", "Cmd": ["true"], "Env": ["A=1"]}),
    ("POST", "/containers/stopped/start", None),
    ("POST", "/containers/web/exec", {"Cmd": ["true"]}),
    ("POST", "/containers/web/update", {"CpuShares": 100}),
    ("DELETE", "/containers/old", None),
    ("POST", "/volumes/create", {"Name": "data"}),
    ("POST", "/networks/create", {"Name": "back"}),
    ("POST", "/images/busybox/tag?repo=other", None),
    ("POST", "/commit?container=committed", {}),
)


@contextlib.contextmanager
def frozen(mount_point: Path) -> Iterator[None]:
    assert mount_point.is_mount(), "this would freeze the machine's own file system"
    subprocess.run(["fsfreeze", "--freeze", mount_point], check=True)
    try:
        yield
    finally:
        subprocess.run(["fsfreeze", "--unfreeze", mount_point], check=True)


def fetch(engine: Engine, url: str) -> str:
    return engine.in_namespace("timeout", str(DEADLINE_S), "busybox", "wget", "-qO-", url).stdout


def test_reads_names_and_ports_work_while_changes_wait_for_a_frozen_data_root() -> None:
    with engine_on_small_disk(300 * MB, {"metrics-addr": "127.0.0.1:9323"}, ext4=True) as engine:
        engine.load_busybox()
        engine.cli("network", "create", "front")
        serve = "mkdir /www; echo hello > /www/index.html; exec httpd -f -h /www"
        options = ("--name=web", "--network=front", "-p8080:80", "-eSECRET=1", "--health-cmd=true")
        engine.cli("run", "-d", *options, "--health-interval=1s", "busybox", "sh", "-c", serve)
        for name in ("stopped", "old", "committed"):
            engine.cli("create", f"--name={name}", "busybox", "true")
        engine.restart()  # Nothing is cached from the creation of the containers.
        web = engine.json("/containers/web/json")
        wget = ("busybox", "wget", "-qO-", "http://127.0.0.1:8080")
        engine.wait_for(lambda: engine.in_namespace(*wget, check=False).stdout)

        with ThreadPoolExecutor(len(CHANGES)) as clients, frozen(engine.data_root):
            changes = [clients.submit(engine.request, *change) for change in CHANGES]

            def is_reported() -> bool:
                for path in READS:
                    assert engine.request("GET", path)[0] == 200, path
                status, body = engine.request("GET", "/health")
                return status == 503 and "writes" in {condition["Kind"] for condition in json.loads(body)["Conditions"]}

            engine.wait_for(is_reported)
            assert "ishmael_healthy 0" in fetch(engine, "http://127.0.0.1:9323/metrics")
            assert fetch(engine, "http://127.0.0.1:8080") == "hello\n"
            lookup = ["nsenter", "-n", "-t", str(web["State"]["Pid"]), "busybox", "nslookup", "web.", "127.0.0.11"]
            answer = subprocess.run(lookup, capture_output=True, text=True, timeout=DEADLINE_S, check=False).stdout
            assert web["NetworkSettings"]["Networks"]["front"]["IPAddress"] in answer
            assert not any(change.done() for change in changes)

        assert all(change.result()[0] < 300 for change in changes), [change.result() for change in changes]
        engine.wait_for(lambda: engine.request("GET", "/health")[0] == 200)
        engine.cli("rm", "--force", "web")
        assert not engine.stalls()
