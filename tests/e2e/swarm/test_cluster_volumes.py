"""Cluster volumes with the CLI, on a manager and a worker that have a managed CSI plugin."""

import contextlib
import json
import os
import sys
from pathlib import Path

import pytest
import trio

from tests.support.engine import Engine
from tests.support.plugins import csi
from tests.support.services import container, create, remove_all, running
from tests.support.swarm import node_id, running_hosts

pytestmark = pytest.mark.root
PROJECT = str(Path(__file__).parents[3])


def install(engine: Engine, folder: Path, store: Path) -> None:
    """The plugin runs with the tests' own Python. Its name for the node is that of the folder."""
    (folder / "rootfs").mkdir(parents=True)
    for name in ("lib", "lib64"):
        (folder / "rootfs" / name).symlink_to(f"usr/{name}")
    libraries = os.path.realpath(Path(trio.__file__).parents[1])
    shared = {"/usr": "/usr", sys.base_prefix: sys.base_prefix, PROJECT: "/project", libraries: "/libraries"}
    config = {
        "entrypoint": [os.path.realpath(sys.executable), "-m", csi.__name__],
        "interface": {"socket": "csi.sock", "types": ["docker.csicontroller/1.0", "docker.csinode/1.0"]},
        "linux": {"capabilities": ["CAP_SYS_ADMIN"]},
        "propagatedMount": "/data/published",
        "env": [{"name": "NODE", "value": folder.name}, {"name": "PYTHONPATH", "value": "/project:/libraries"}],
        "mounts": [
            {"source": str(store), "destination": "/store", "type": "bind"},
            *({"source": path, "destination": place, "options": ["rbind", "ro"]} for path, place in shared.items()),
        ],
    }
    (folder / "config.json").write_text(json.dumps(config))
    engine.cli("plugin", "create", "san", str(folder))
    engine.cli("plugin", "enable", "san")


def test_a_volume_follows_its_task_to_another_node(tmp_path: Path) -> None:
    (store := tmp_path / "store").mkdir()
    with running_hosts(2) as hosts, contextlib.ExitStack() as undo:
        manager, worker = hosts.engines
        hosts.make_swarm(1)
        for engine, name in ((manager, "one"), (worker, "two")):
            engine.load_busybox()
            install(engine, tmp_path / name, store)
            undo.callback(engine.cli, "plugin", "rm", "-f", "san")
        manager.cli("secret", "create", "key", "-", data=csi.PASSWORD)
        new = ("volume", "create", "-d", "san", "--secret", "password=key")
        manager.cli(*new, "--type", "mount", "--required-bytes", "1k", "data")
        manager.cli(*new, "--type", "block", "--group", "disks", "--topology-required", "zone=two", "disk")
        assert "not a swarm manager" in worker.cli(*new, "--type", "mount", "other", check=False).stderr
        assert worker.request("PUT", "/volumes/data?version=1", {})[0] == 503

        mounts = ("--mount", "type=cluster,src=data,dst=/data", "--mount", "type=cluster,src=group:disks,dst=/dev/disk")
        create(manager, "db", *mounts)
        (task,) = running(manager, "db", 1)
        worker.cli("exec", container(task), "sh", "-c", "test -b /dev/disk && echo kept > /data/file")
        volume = manager.json("/volumes/data")["ClusterVolume"]
        assert volume["Info"] == {"CapacityBytes": 1024, "VolumeID": "data"}
        assert [(publication["NodeID"], publication["State"]) for publication in volume["PublishStatus"]] == [
            (node_id(worker), "published")
        ]
        assert task["Volumes"][0] == {"ID": volume["ID"], "Source": "data", "Target": "/data"}
        assert manager.out("volume", "ls", "--cluster").count("in use (1 node)") == 2
        for engine, arguments in (
            (manager, "volume rm data"),
            (manager, "secret rm key"),
            (worker, "plugin disable san"),
        ):
            assert "in use" in engine.cli(*arguments.split(), check=False).stderr

        worker.kill()
        worker.start()
        manager.cli(
            "service", "update", "-d", "--mount-rm", "/dev/disk", "--constraint-add", "node.role==manager", "db"
        )
        (task,) = running(manager, "db", 1, without=node_id(worker))
        assert manager.out("exec", container(task), "cat", "/data/file") == "kept"
        manager.cli("volume", "update", "--availability", "drain", "data")
        manager.wait_for(lambda: "volume data is drained" in manager.out("service", "ps", "--no-trunc", "db"))
        manager.wait_for(lambda: "in use" not in manager.out("volume", "ls", "--cluster"))
        assert "unpublished on" in manager.replay("why", "data").stdout
        manager.cli("volume", "rm", "data", "disk")
        manager.wait_for(lambda: not os.listdir(store) and not manager.json("/volumes")["Volumes"])
        remove_all(manager, manager, worker)
        for engine in hosts.engines:
            assert not any(csi.PASSWORD.encode() in file.read_bytes() for file in engine.data_root.glob("**/*.db*"))
