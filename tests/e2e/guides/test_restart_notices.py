"""A restart of the engine does to clients what "What clients notice" in the guide to upgrades says."""

import contextlib
import subprocess

import pytest

from tests.support.engine import COMMAND_S, ROOT, Engine
from tests.support.servers.registry import tool

SCRIPT = "echo ready; until [ -e /go ]; do sleep 0.05; done; echo end; exit 7"


@pytest.mark.slow
def test_an_exec_continues_and_a_foreground_run_loses_its_exit_code(engine: Engine) -> None:
    engine.cli("run", "-d", "--name=host", "busybox", "sh", "-c", "echo ready; sleep 1000")
    commands = {
        "run": ("--name=job", "busybox", "sh", "-c", SCRIPT),
        "exec": ("host", "sh", "-c", SCRIPT),
        "logs": ("-f", "host"),
    }
    with contextlib.ExitStack() as stack:
        clients = {}
        for name, arguments in commands.items():
            client = subprocess.Popen(
                [tool("docker"), name, *arguments], env=engine.environment, stdout=subprocess.PIPE
            )
            clients[name] = stack.enter_context(client)
            stack.callback(client.kill)
            assert client.stdout is not None
            assert client.stdout.readline() == b"ready\n"
        engine.restart()
        engine.touch_to_exit("job", "/go")
        engine.cli("exec", "host", "touch", "/go")
        statuses = {name: client.wait(COMMAND_S) for name, client in clients.items()}
    assert statuses == {"run": 125, "exec": 7, "logs": 1}
    assert engine.out("wait", "job") == "7"

    page = (
        (ROOT / "docs/guides/upgrade-the-engine.md")
        .read_text()
        .partition("## What clients notice")[2]
        .partition("\n## ")[0]
    )
    assert [
        words for words in ("exit code 125", "`docker exec`", "`docker logs -f`", "fd://") if words not in page
    ] == []
