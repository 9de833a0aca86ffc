"""An engine without a swarm does not pay for one."""

import subprocess
import sys


def test_an_engine_starts_without_importing_the_swarm() -> None:
    program = "import sys, engine.daemon.bootstrap; print(*sys.modules)"
    modules = subprocess.run((sys.executable, "-c", program), capture_output=True, text=True, check=True).stdout.split()
    prefix = "engine.swarm."
    imported = {name.removeprefix(prefix) for name in modules if name.startswith(prefix)}
    assert imported == {"drivers", "reactor", "node", "node.folder", "agent", "agent.task_support"}
    assert "engine.raft.node" not in modules
