"""Runs the commands of docs/guides/swarm-in-trouble.md on a swarm that loses one manager after the other."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.engine import Engine
from tests.support.servers.registry import tool
from tests.support.swarm import node_id, nodes, running_hosts

pytestmark = pytest.mark.root
PAGE = Path(__file__).parents[3] / "docs/guides/swarm-in-trouble.md"


def run_block(block: str, engine: Engine, **variables: str) -> str:
    """Run a block of the page on a host, where the test takes the place of systemd. Return its output."""
    python = shlex.quote(sys.executable)
    options = shlex.join(["--data-root", str(engine.data_root), "--exec-root", str(engine.exec_root)])
    commands = f"""
        replay() {{ {python} -m replay --log {engine.data_root} "$@"; }}
        ishmaeld() {{ nsenter --net=/run/netns/{engine.name} {python} -m engine "$@" {options}; }}
    """
    environment = {**engine.environment, **variables, "PATH": f"{Path(tool('docker')).parent}:{os.environ['PATH']}"}
    output = ""
    for line in block.splitlines()[1:]:
        if line.startswith("systemctl"):
            engine.stop() if "stop" in line else engine.start()
            continue
        done = subprocess.run(
            ["bash", "-ec", commands + line], env=environment, capture_output=True, text=True, timeout=60, check=False
        )
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        output += done.stdout
    return output


def test_the_guide_works_as_it_is_written(tmp_path: Path) -> None:
    """SWM-09, SWM-22, WIN-13."""
    look, ask_node, replace_manager, go_on_alone, redirect, back_up, restore = re.findall(
        r"```sh\n(.*?)```", PAGE.read_text(), re.DOTALL
    )
    backup = str(tmp_path / "backup")
    with running_hosts(5) as hosts:
        first, second, third, promoted, worker = hosts.engines
        hosts.make_swarm(3)
        first.cli("secret", "create", "saved", "-", data="hush")
        lost_id, worker_id = node_id(third), node_id(worker)

        third.stop()
        assert "Unreachable" in run_block(look, first)
        assert run_block(ask_node, worker).strip() == "active"
        run_block(replace_manager, first, LOST=lost_id, WORKER=node_id(promoted))
        promoted.wait_for(lambda: len(nodes(promoted)) == 4 and promoted.json("/info")["Swarm"]["ControlAvailable"])

        second.kill()
        promoted.kill()
        assert "Leader" in run_block(go_on_alone, first)

        run_block(back_up, first, BACKUP=backup)
        first.kill()
        third.start()
        third.cli("swarm", "leave", "--force")
        output = run_block(restore, third, BACKUP=backup)
        assert re.search(
            r"nodes: 4, .*secrets: 1.* at 10\.99\.7\.3:2377.*do not know that address.* saved ", output, re.DOTALL
        )

        token = third.out("swarm", "join-token", "-q", "worker")
        run_block(redirect, worker, TOKEN=token, MANAGER_ADDRESS=hosts.address(third))
        worker.wait_for(lambda: not worker.json("/info")["Swarm"]["Error"])
        assert third.json(f"/nodes/{worker_id}")["Status"]["State"] == "ready"
