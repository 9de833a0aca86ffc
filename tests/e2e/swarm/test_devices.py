"""A service with the label `ishmael.devices` runs only where its devices are."""

import json
from pathlib import Path

import pytest

from tests.support.swarm import Hosts

pytestmark = [pytest.mark.root, pytest.mark.slow]


def test_a_task_waits_for_its_devices_and_gets_them(tmp_path: Path) -> None:
    hosts = Hosts(2)
    manager, worker = hosts.engines
    try:
        manager.start()
        worker.flags = (*worker.flags, f"--cdi-spec-dir={tmp_path}")
        worker.start()
        worker.load_busybox()
        hosts.make_swarm(1)
        create = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period=1s", "--name=hub")
        refused = manager.cli(*create, "--container-label=ishmael.devices=ttyUSB0", "busybox", check=False)
        assert "invalid device 'ttyUSB0'" in refused.stderr

        label = "--container-label=ishmael.devices=/dev/zero:/dev/stick:r, example.org/card=one"
        assert manager.cli(*create, label, "busybox", "sleep", "999").stderr == ""
        error = "missing device on 2 nodes: example.org/card=one"
        manager.wait_for(lambda: error in manager.out("service", "ps", "--no-trunc", "hub"))
        card = {"name": "one", "containerEdits": {"deviceNodes": [{"path": "/dev/card", "hostPath": "/dev/null"}]}}
        specification = {"cdiVersion": "0.6.0", "kind": "example.org/card", "devices": [card]}
        (tmp_path / "card.json").write_text(json.dumps(specification))
        worker.wait_for(lambda: worker.out("ps", "-q"))
        assert worker.out("exec", worker.out("ps", "-q"), "stat", "-c%t:%T", "/dev/stick", "/dev/card") == "1:5\n1:3"
    finally:
        hosts.close()
