"""The labels that give the tasks of a stack an egress list and ids of their own."""

import json
from pathlib import Path

import pytest

from tests.support.engine import running_engine
from tests.support.security.own_ids import BASE
from tests.support.security.user_namespaces import copy_of_etc
from tests.support.services import container, remove_all, running

pytestmark = pytest.mark.root


def test_a_stack_is_confined_by_its_labels_or_refused(tmp_path: Path) -> None:
    ids = f"ishmael:{BASE}:{1 << 20}\n"
    with running_engine(etc=copy_of_etc(tmp_path / "etc", subuid=ids, subgid=ids)) as node:
        node.add_uplink()
        node.load_busybox()
        node.cli("swarm", "init")
        node.cli("secret", "create", "key", "-", data="hush")
        labels = {"ishmael.egress": "none", "ishmael.userns": "auto"}
        job = {"image": "busybox", "command": "sleep 999", "stop_grace_period": "0s", "labels": labels}
        stack = {
            "version": "3.8",
            "services": {"job": job | {"secrets": ["key"]}},
            "secrets": {"key": {"external": True}},
        }
        deploy = ("stack", "deploy", "--resolve-image", "never", "-c", "-")
        refusal = node.cli(*deploy, "open", data=json.dumps(stack), check=False).stderr
        assert "the egress list cannot be enforced: network open_default has the driver overlay" in refusal

        node.cli("network", "create", "--driver", "bridge", "--scope", "swarm", "local")
        networks = {"default": {"external": True, "name": "local"}}
        node.cli(*deploy, "closed", data=json.dumps(stack | {"networks": networks}))
        task = container(running(node, "closed_job", 1)[0])
        assert node.out("exec", task, "cat", "/proc/self/uid_map").split() == ["0", str(BASE), "65536"]
        assert node.out("exec", task, "cat", "/run/secrets/key") == "hush"
        assert "refused" in node.cli("exec", task, "wget", "-O-", "http://203.0.113.9/", check=False).stderr
        remove_all(node)
        node.wait_for(lambda: not node.json("/containers/json?all=1"))
