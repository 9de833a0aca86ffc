"""Runs the commands of docs/guides/swarm-in-trouble.md on a swarm that loses one manager after the other."""

import re
from pathlib import Path

import pytest

from tests.support.guides import Guide
from tests.support.swarm import node_id, nodes, running_hosts

pytestmark = pytest.mark.root


@pytest.mark.long
def test_the_guide_works_as_it_is_written(tmp_path: Path) -> None:
    backup = str(tmp_path / "backup")
    with (
        running_hosts(5) as hosts,
        Guide("guides/swarm-in-trouble.md", tmp_path) as guide,
    ):
        first, second, third, promoted, worker = hosts.engines
        hosts.make_swarm(3)
        first.cli("secret", "create", "saved", "-", data="hush")
        lost_id, worker_id = node_id(third), node_id(worker)

        third.stop()
        assert "Unreachable" in guide.run(first, "Ask a manager")
        assert guide.run(worker, "Ask the node").strip() == "active"
        guide.run(first, "A manager is lost", LOST=lost_id, WORKER=node_id(promoted))
        promoted.wait_for(lambda: len(nodes(promoted)) == 4 and promoted.json("/info")["Swarm"]["ControlAvailable"])

        second.kill()
        promoted.kill()
        assert "Leader" in guide.run(first, "The majority is lost")

        guide.run(first, "Back up the swarm", BACKUP=backup)
        first.kill()
        third.start()
        third.cli("swarm", "leave", "--force")
        output = guide.run(third, "Restore from a backup", BACKUP=backup)
        assert re.search(
            r"nodes: 4, .*secrets: 1.* at 10\.99\.7\.3:2377.*do not know that address.* saved ", output, re.DOTALL
        )

        token = third.out("swarm", "join-token", "-q", "worker")
        guide.run(worker, "Change a node's address", TOKEN=token, MANAGER_ADDRESS=hosts.address(third))
        worker.wait_for(lambda: not worker.json("/info")["Swarm"]["Error"])
        assert third.json(f"/nodes/{worker_id}")["Status"]["State"] == "ready"
