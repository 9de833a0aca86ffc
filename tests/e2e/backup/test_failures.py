"""A backup that fails says so, leaves nothing behind, and does not harm the good ones."""

import json
import os
import random
import signal
from datetime import date, timedelta
from pathlib import Path

import pytest

from tests.sampling import sample_size
from tests.support.backup.server import FORGET, PASSWORD, RESTORE, Server, running_server, service
from tests.support.engine import COMMAND_S
from tests.support.plugins.servers import Stub, socket_beside

pytestmark = [pytest.mark.root, pytest.mark.slow]
PORT = 4321
ROWS = {"app": service("echo row >> /data/rows", volumes=["./data:/data"])}
MEDIA = {"app": service(volumes=["./data:/data", "../disk/media:/media"], labels={"ishmael.snapshot": "-/media"})}


def count_backups(server: Server, project: str) -> int:
    return len(json.loads(server.run(f"restic snapshots --json --tag project={project}")))


def test_each_failure_gives_one_message_and_the_next_run_succeeds(tmp_path: Path) -> None:
    causes = {
        "password": "the password of the repository is wrong",
        "full": "there is no space left",
        "cut": "the connection to the repository was lost",
        "killed": "`docker backup` was interrupted",
        "timer": "no backup of timer has succeeded for",
    }
    hook = {"name": "phone", "format": "gotify", "url": f"http://127.0.0.1:{PORT}/message"}
    (tmp_path / "daemon.json").write_text(json.dumps({"webhooks": [hook]}))
    phone = Stub(message=lambda _: {})
    with running_server(tmp_path, f"--config-file={tmp_path}/daemon.json") as server:
        engine = server.engine
        (listener := socket_beside(engine)).bind(("127.0.0.1", PORT))
        with phone.serving(listener), server.backing_up_to_neighbour() as sessions:
            server.run("restic init; mkdir small; mount -t tmpfs -o size=2m small small; restic -r small/vault init")
            try:
                for project in causes:
                    server.deploy(project, ROWS)
                    (tmp_path / project / "data/large").write_bytes(random.Random(project).randbytes(4 << 20))
                server.run("cd timer; docker backup --every 1s")
                server.run("cd password; RESTIC_PASSWORD=wrong docker backup", 1)
                server.run("cd full; RESTIC_REPOSITORY=../small/vault docker backup", 1)

                (tmp_path / "cut/film").write_bytes(random.Random(0).randbytes(100 << 20))
                cut = server.start("cd cut; docker backup")
                engine.wait_for(lambda: _bytes_in(tmp_path / "repository") > 30 << 20, COMMAND_S)
                sessions[-1].kill()
                server.finish(cut, 1)

                gate = server.slow_down("project=killed")
                killed = server.start("cd killed; exec docker backup")
                engine.wait_for(gate.read_text, COMMAND_S)
                assert any("killed" in row["Volume"] for row in engine.json("/snapshots"))
                os.killpg(killed.pid, signal.SIGKILL)
                server.finish(killed, -signal.SIGKILL)
                gate.unlink()

                engine.wait_for(lambda: len(phone.asked("message")) >= len(causes), 2 * COMMAND_S)
                texts = [request["message"] for request in phone.asked("message")]
                assert [sum(cause in text for text in texts) for cause in causes.values()] == [1] * len(texts), texts
                assert [row["Volume"] for row in engine.json("/snapshots")] == [f"{tmp_path}/timer/data"]
                assert "Paused" not in engine.out("ps") and not list((engine.data_root / "tmp").glob("tmp*"))
                mounts = Path("/proc/self/mountinfo").read_text()
                assert not any(f"{tmp_path}/{project}" in mounts for project in causes)
                assert [count_backups(server, project) for project in causes] == [0, 0, 0, 0, 1]
                assert "the password of the repository is wrong" in engine.out("why", "password")

                server.run("mount -o remount,size=50m small; cd full; RESTIC_REPOSITORY=../small/vault docker backup")
                together = [server.start(f"cd {name}; docker backup --every 1d") for name in causes if name != "full"]
                assert all("is complete" in server.finish(process) for process in together)
                assert server.conditions() == {}
            finally:
                server.run("umount small")
        logs = engine.log.read_text() + engine.replay("log", "--json").stdout
        assert "backup.failed" in logs and not any(word in logs for word in (PASSWORD, "vault", "/repository"))


def _bytes_in(folder: Path) -> int:
    try:
        return sum(path.stat().st_size for path in folder.rglob("*"))
    except FileNotFoundError:  # restic has renamed a file.
        return 0


def test_each_snapshot_that_forget_keeps_after_nights_with_failures_restores(tmp_path: Path) -> None:
    """A night has a good backup or none, and most end with a failed run, which retention would prefer."""
    unable = "setpriv --bounding-set=-dac_override,-dac_read_search docker backup"
    with running_server(tmp_path) as server:
        server.run("restic init; mkdir -p disk/media; echo photo > disk/media/photo")
        server.deploy("shop", MEDIA)
        server.take_dates_from_variable()
        for night in range(sample_size(3, long=30)):
            day = f"{date(2026, 1, 20) + timedelta(night)}"
            if night % 5 != 1:
                server.run(f"cd shop; echo {day} > data/rows; NIGHT='{day} 03:00:00' docker backup")
            if night % 3 != 2:
                failing = f"cd shop; install -m0 /dev/null secret; NIGHT='{day} 04:00:00' {unable}"
                assert "restic cannot read" in server.run(failing, 1) and "cannot read" in server.conditions()["shop"]
                server.run("rm shop/secret")
        server.run(FORGET)
        kept = json.loads(server.run("restic snapshots --json"))
        assert len(kept) > 1
        for snapshot in kept:
            server.run(f"docker compose -p shop down; rm -r shop disk; {RESTORE} --backup {snapshot['id']}")
            assert server.run("cat shop/data/rows disk/media/photo").split() == [snapshot["time"][:10], "photo"]


def test_a_snapshot_that_restic_has_stored_without_its_files_is_forgotten(tmp_path: Path) -> None:
    with running_server(tmp_path) as server:
        server.run("restic init")
        server.deploy("shop", ROWS)
        gate = server.slow_down("--no-scan")
        backup = server.start("cd shop; docker backup")
        server.engine.wait_for(gate.read_text, COMMAND_S)
        server.run(f"docker snapshot rm @{server.engine.json('/snapshots')[0]['Name']}")
        gate.unlink()
        assert "The backup of shop has failed" in server.finish(backup, 1) and count_backups(server, "shop") == 0


def test_the_last_snapshot_is_the_base_of_the_next_unless_space_is_short(tmp_path: Path) -> None:
    with running_server(tmp_path) as server:
        snapshots = server.engine.data_root / "snapshots"
        server.run(f"restic init; mkdir -p {snapshots}; mount -t tmpfs -o size=100m none {snapshots}")
        try:
            server.deploy("shop", {"app": service(volumes=["db:/db"])}, volumes={"db": {}})
            server.run("cd shop; docker exec shop-app-1 touch /db/rows; docker backup; docker backup")
            assert len(server.engine.json("/snapshots")) == 1
            server.run("cd shop; docker exec shop-app-1 dd if=/dev/urandom of=/db/rows bs=1M count=25; docker backup")
            assert server.engine.json("/snapshots") == []
        finally:
            server.engine.stop()
            server.run(f"umount {snapshots}")


def test_a_backup_fails_without_the_disk_of_its_media_but_saves_the_rest(tmp_path: Path) -> None:
    with running_server(tmp_path) as server:
        server.run("restic init; mkdir -p disk/media")
        server.deploy("shop", MEDIA)
        assert "disk/media of shop-app-1 is gone" in server.run("mv disk away; cd shop; docker backup", 1)
        assert "is no longer the one that the container was started with" in server.run(
            "mkdir -p disk/media; cd shop; docker backup", 1
        )
        assert "is no longer the one" in server.conditions()["shop"]
        assert server.run(f"restic ls latest | grep -c ^{tmp_path}/shop/data") == "1\n"
        server.run("cd shop; docker restart shop-app-1; docker backup")
        for value in ("/media", "../disk/media"):
            assert "disk/media (--exclude)" in server.run(f"rm -rf disk; cd shop; docker backup --exclude {value}")
        server.run("touch shop/data/log")
        assert "out of the snapshot" in server.run("cd shop; docker backup --exclude /media --exclude data/log", 1)
        assert "no container belongs" in server.run("cd shop; docker compose down; docker backup", 1)
        server.run("docker backup reset shop")
        assert server.conditions() == {}


def test_a_project_whose_restart_policy_waits_for_its_folder_is_not_saved_as_complete(tmp_path: Path) -> None:
    with running_server(tmp_path) as server:

        def state() -> dict:
            return server.engine.json("/containers/shop-app-1/json")["State"]

        server.run("restic init")
        server.deploy("shop", {"app": service(volumes=["./data:/data"], restart="always")})
        server.run("cd shop; docker backup; mv data ../away")
        os.kill(state()["Pid"], signal.SIGKILL)
        server.engine.wait_for(lambda: "shop/data" in state()["Error"])
        assert "is gone" in server.run("cd shop; docker backup", 1)
        assert "is gone" in server.run("cd shop; docker upgrade --dry-run", 1)
        server.run("cd shop; mv ../away data; docker restart shop-app-1; docker backup")


def test_what_only_a_rollback_could_not_restore_does_not_fail_a_backup(tmp_path: Path) -> None:
    with running_server(tmp_path) as server:
        server.run("restic init")
        server.deploy("shop", {"app": service(volumes=[".:/app", "../pool:/pool", "mail:/mail"])}, volumes={"mail": {}})
        server.run(
            "echo row > shop/rows; docker run -d --name other -v $PWD/pool:/a -v shop_mail:/b busybox sleep 1000"
        )
        assert f"covers: {tmp_path}/pool, {tmp_path}/shop, shop_mail." in server.run("cd shop; docker backup")
        server.run("docker rm -f other")
        server.run(f"cd shop; docker compose down -v; cd ..; mv shop lost; {RESTORE}")
        assert (
            server.run("cd shop; docker compose --progress quiet up -d; docker exec shop-app-1 cat /app/rows")
            == "row\n"
        )


def test_the_snapshot_waits_for_an_upgrade_and_no_upgrade_waits_for_the_upload(tmp_path: Path) -> None:
    with running_server(tmp_path, "--upgrade-observation=1") as server:
        server.run("restic init")
        server.deploy("shop", ROWS)
        file = tmp_path / "shop/compose.yaml"
        check = {"test": "test -e /data/ready", "interval": "200ms", "retries": 1000}
        file.write_text(json.dumps({"services": {"app": ROWS["app"] | {"pull_policy": "never", "healthcheck": check}}}))
        upgrade = server.start("cd shop; docker upgrade")
        server.engine.wait_for(lambda: "health" in server.engine.out("ps"), COMMAND_S)
        gate = server.slow_down("--no-scan")
        backup = server.start("cd shop; docker backup")
        assert backup.stdout is not None and "Waiting for the upgrade" in backup.stdout.readline()
        (tmp_path / "shop/data/ready").touch()
        server.finish(upgrade)
        server.engine.wait_for(gate.read_text, COMMAND_S)
        server.run("cd shop; sed -i s/1000/1001/ compose.yaml; docker upgrade; docker rollback shop")
        gate.unlink()
        server.finish(backup)
        assert "is complete" in server.run("cd shop; docker backup")
