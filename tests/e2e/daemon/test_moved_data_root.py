"""A data root can be moved to another disk or restored under another path, as Docker's can."""

import subprocess

import pytest

from tests.support.engine import running_engine

pytestmark = pytest.mark.root


@pytest.mark.slow
def test_containers_use_the_files_of_the_new_data_root() -> None:
    with running_engine() as engine:
        script = "echo run >> /data/runs; touch /changed; cat /data/runs"
        engine.cli("run", "--name", "job", "--volume", "data:/data", "busybox", "sh", "-c", script)
        engine.stop()
        old_root, new_root = engine.data_root, engine.root / "moved"
        subprocess.run(["cp", "-a", old_root, new_root], check=True)
        subprocess.run(["rm", "-r", old_root / "layers"], check=True)
        engine.data_root, engine.flags = new_root, ("--data-root", str(new_root))
        engine.start()

        assert engine.out("start", "--attach", "job") == "run\nrun"
        assert (old_root / "volumes/data/_data/runs").read_text() == "run\n"
        engine.cli("cp", "job:/data/runs", str(engine.root / "copied"))
        assert (engine.root / "copied").read_text() == "run\nrun\n"
        assert "A /changed" in engine.out("diff", "job").splitlines()
        mountpoint = engine.json("/volumes/data")["Mountpoint"]
        assert engine.json("/containers/job/json")["Mounts"][0]["Source"] == mountpoint
        assert engine.json("/containers/json?all=1")[0]["Mounts"][0]["Source"] == mountpoint
