"""After an unexpected error in any task of the engine, containers, API, names and log keep working, and so does the
task.

The tasks are found in a running engine, so that a new one without a bulkhead fails here.
"""

import json
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.deadlines import DEADLINE_S
from tests.support.breaking import BreakableEngine, SeenTask
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root
ENDS_THE_ENGINE = "/log writer"
"""An engine that cannot write its log must end."""
OF_REQUESTS = ("serve_api/", "/end of a watch")
"""A task that works for one request ends that request, and does not come back. The second belongs to `logs -f`."""

TRIES = 50
"""A task that waits for a thread cannot be woken; usually this lasts only a moment."""
ASK = f"""
import socket
with socket.create_connection(("::1", 8080), {DEADLINE_S}) as client:
    client.send(b"GET / HTTP/1.0\\r\\n\\r\\n")
    print(client.recv(100).decode())
"""


@pytest.fixture
def engine() -> Iterator[BreakableEngine]:
    engine = BreakableEngine()
    try:
        engine.start()
        engine.load_busybox()
        yield engine
    finally:
        print(engine.log_tails())
        engine.close()


def name_of(task: SeenTask) -> str:
    """The name is the same after a restart of the task."""
    return re.sub(r"[0-9a-f]{12,64}", "ID", task.name).partition("breakable")[2]


def check(engine: BreakableEngine, last: str) -> None:
    """Use every function of the engine once. last: the task that raised the error."""
    assert engine.process is not None
    assert engine.process.poll() is None, f"the engine ended with {last}"
    body = {"Image": "busybox", "Cmd": ["nslookup", "web"], "HostConfig": {"NetworkMode": "site"}}
    status, answer = engine.request("POST", "/containers/create", body)
    assert status == 201, (last, answer)
    container_id = json.loads(answer)["Id"]
    assert engine.request("POST", f"/containers/{container_id}/start")[0] == 204, last
    status, answer = engine.request("POST", f"/containers/{container_id}/wait")
    logs = engine.request("GET", f"/containers/{container_id}/logs?stdout=1&stderr=1")[1]
    assert json.loads(answer)["StatusCode"] == 0, (last, logs)
    assert engine.request("DELETE", f"/containers/{container_id}?v=1")[0] == 204, last
    exec_id = engine.create_exec("web", "true")
    assert engine.request("POST", f"/exec/{exec_id}/start", {"Detach": True})[0] == 200, last
    engine.wait_for(lambda: not engine.json(f"/exec/{exec_id}/json")["Running"])
    assert "HTTP/1" in engine.in_namespace(sys.executable, "-c", ASK).stdout, last


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_failure_in_any_task_does_not_end_the_engine(engine: BreakableEngine) -> None:
    engine.cli("network", "create", "site")
    engine.cli(
        "run", "-d", "--name", "web", "--network", "site", "-p", "[::1]:8080:80", "-p", "[::1]:8080:80/udp",
        "--health-cmd", "true", "--health-interval", "1s", "busybox", "httpd", "-f", "-p", "80",
    )  # fmt: skip
    followers = (("events",), ("logs", "-f", "web"), ("stats", "web"), ("exec", "web", "sleep", "1000"))
    broken: set[str] = set()
    tries: Counter[str] = Counter()
    with ExitStack() as stack:
        for arguments in followers:
            client = subprocess.Popen(
                [tool("docker"), *arguments], env=engine.environment, stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            )  # fmt: skip
            stack.callback(client.wait)
            stack.callback(client.kill)
        check(engine, "nothing")
        earlier = {(task.number, task.name) for task in engine.tasks()}
        check(engine, "nothing")
        # Others, such as the report of an exit, end by themselves and do not come back.
        survivors = {name_of(task) for task in engine.tasks() if (task.number, task.name) in earlier}
        while True:
            tasks = [task for task in engine.tasks() if not task.only_holds_others]
            due = next((task for task in tasks if name_of(task) not in broken | {ENDS_THE_ENGINE}), None)
            if due is None:
                break
            name = name_of(due)
            tries[name] += 1
            if engine.break_task(due.number) or tries[name] == TRIES:
                broken.add(name)
                print("broke", name, due.waits)
                check(engine, name)
                if name in survivors and not any(part in name for part in OF_REQUESTS):
                    print("waiting for", name)
                    engine.wait_for(lambda name=name: name in map(name_of, engine.tasks()))
    assert len(broken & survivors) > 30, "the engine has that many tasks"
