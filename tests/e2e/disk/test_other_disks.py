"""Disks in the data root, which may come late or leave, and data that the log does not know."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.audit import settled_without_leaks
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine, run_ishmaeld
from tests.support.guides import Guide
from tests.support.images import image_of, layer_of
from tests.support.layouts import FOLDERS, Layout, entries
from tests.support.upgrade import one_service

PRUNES = ("containers/prune", 'images/prune?filters={"dangling":["false"]}', 'volumes/prune?filters={"all":["true"]}')


def started(engine: Engine) -> Engine:
    engine.start()
    engine.load_busybox()
    return engine


def refusal(engine: Engine, *arguments: str) -> str:
    done = engine.cli(*arguments, check=False)
    assert done.returncode, done
    return done.stderr


def in_volume(engine: Engine, script: str, volume: str = "db") -> str:
    return engine.out("run", "--rm", "--network=none", "-v", f"{volume}:/v", "-w", "/v", "busybox", "sh", "-c", script)


def conditions(engine: Engine) -> list[str]:
    return [row["Kind"] for row in json.loads(engine.request("GET", "/health")[1])["Conditions"]]


def doctor(engine: Engine, *options: str) -> subprocess.CompletedProcess[str]:
    return run_ishmaeld("doctor", *engine.arguments, *options, prefix=("nsenter", f"--net=/run/netns/{engine.name}"))


def prune_and_repair(engine: Engine) -> None:
    for path in (*PRUNES, "build/prune?all=1", "undo/forget?all=1", "drift/repair"):
        engine.request("POST", f"/{path}")


def files_of(folder: Path) -> dict[Path, int]:
    return {path: path.lstat().st_mtime_ns for path in folder.rglob("*")}


@pytest.mark.slow
def test_the_guide(unstarted: Engine, layout: Layout, tmp_path: Path) -> None:
    layout.mounts.add(f"{unstarted.data_root}/volumes/db/_data")
    disk = layout.new_folder()
    Path(disk, "db").mkdir()  # It may be the mount point of the new disk.
    with Guide("guides/other-disks.md", tmp_path, {"/mnt/fast": disk}) as guide:
        guide.run(started(unstarted))


@pytest.mark.parametrize("place", ["db/_data", "db", "db/_data/wal"])
def test_a_disk_on_a_volume_survives_restarts_removals_and_prunes(
    unstarted: Engine, layout: Layout, place: str
) -> None:
    engine = unstarted
    engine.start()
    engine.cli("volume", "create", "db")
    engine.cli("volume", "create", "unused")
    mount_point = engine.data_root / "volumes" / place
    layout.place(mount_point, "bind")
    (mount_point / "file").write_text("precious")
    engine.restart()
    assert f"a file system is mounted at {mount_point}" in refusal(engine, "volume", "rm", "-f", "db")
    prune_and_repair(engine)
    assert engine.out("volume", "ls", "-q") == "db"
    assert (mount_point / "file").read_text() == "precious"


@pytest.mark.slow
@pytest.mark.parametrize("place", ["volumes", "volumes/db/_data", "rootfs", "target of a link"])
def test_a_container_waits_for_a_late_disk(unstarted: Engine, layout: Layout, place: str) -> None:
    engine = started(unstarted)
    disk = layout.new_folder()
    mount_point = engine.data_root / place
    if place == "target of a link":
        mount_point = layout.new_folder()
        (engine.data_root / "volumes").mkdir(exist_ok=True)
        (engine.data_root / "volumes/db").symlink_to(mount_point)
    layout.mount(disk, mount_point)
    engine.restart()
    options = ("--name=db", "--restart=always", "--stop-signal=KILL", "-v", "db:/v")
    engine.cli("run", "-d", *options, "busybox", "sleep", "1000")
    engine.cli("exec", "db", "touch", "/in-layer", "/v/in-volume")
    engine.cli("stop", "db")
    engine.stop()
    layout.unmount(mount_point)
    engine.start()
    engine.wait_for(lambda: "is missing" in engine.json("/containers/db/json")["State"]["Error"])
    engine.wait_for(lambda: "mount" in conditions(engine))
    assert [outcome["difference"]["kind"] for outcome in engine.post("/drift/repair")] == ["disk"]
    assert not list(mount_point.iterdir())
    layout.mount(disk, mount_point)
    engine.wait_for(lambda: engine.json("/containers/db/json")["State"]["Status"] == "running", 90)
    engine.cli("exec", "db", "ls", "/in-layer", "/v/in-volume")
    engine.wait_for(lambda: not conditions(engine))


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["volumes", "rootfs", "containers", "layers", "content", "snapshots"])
def test_a_disk_that_leaves_and_returns_has_lost_nothing(unstarted: Engine, layout: Layout, folder: str) -> None:
    disk = layout.new_folder()
    layout.mount(disk, unstarted.data_root / folder)
    engine = started(unstarted)
    for name in ("db", "removed"):
        script = "ls /mark /v/mark; touch /mark /v/mark"
        engine.cli("run", f"--name={name}", "--network=none", "-v", f"{name}:/v", "busybox", "sh", "-c", script)
    engine.cli("snapshot", "create", "db", "--name", "one")
    engine.cli("rm", "removed")
    engine.cli("volume", "rm", "removed")
    layout.unmount(engine.data_root / folder)
    for path in (*PRUNES[1:], "drift/repair"):
        engine.request("POST", f"/{path}")
    engine.restart()
    layout.mount(disk, engine.data_root / folder)
    assert engine.post("/drift/repair") == []
    engine.cli("undo")
    engine.cli("undo")
    engine.cli("snapshot", "restore", "db@one")
    for name in ("db", "removed"):
        assert engine.out("start", "-a", name).split() == ["/mark", "/v/mark"]


def test_a_volume_whose_disk_is_missing_is_not_pruned_until_that_is_accepted(unstarted: Engine, layout: Layout) -> None:
    volumes = unstarted.data_root / "volumes"
    layout.place(volumes, "bind")
    engine = unstarted
    engine.start()
    engine.cli("volume", "create", "db")
    layout.unmount(volumes)
    prune_and_repair(engine)
    for command in ("volume rm db", "volume create new", "snapshot create db"):
        assert f"the disk of {volumes} is missing" in refusal(engine, *command.split())
    assert engine.out("volume", "ls", "-q") == "db"
    assert doctor(engine, "--repair", f"{volumes}/").returncode == 0
    engine.cli("volume", "rm", "db")


@pytest.mark.parametrize("change", ["arrives", "leaves"])
def test_nothing_is_changed_after_the_disk_of_the_data_root_has(unstarted: Engine, layout: Layout, change: str) -> None:
    root = unstarted.data_root
    disk = layout.new_folder()
    layout.mount(disk, root)
    engine = started(unstarted)
    engine.cli("run", "--name=db", "busybox", "sh", "-c", "ls /mark; touch /mark")
    if change == "arrives":
        engine.stop()
        engine.end_supervisor()
        layout.unmount(root)
        engine.start()
        layout.mount(disk, root)
    else:
        layout.unmount(root)
    before = files_of(root)
    assert "until it is restarted" in refusal(engine, "pull", "127.0.0.1:1/missing")
    prune_and_repair(engine)
    assert "until it is restarted" in doctor(engine, "--repair").stdout
    assert conditions(engine) == ["root"]
    assert engine.stop() == 0
    assert files_of(root) == before
    if change == "leaves":
        layout.mount(disk, root)
    engine.start()
    assert engine.out("start", "-a", "db") == "/mark"


def test_running_containers_are_not_adopted_from_a_copy_of_the_data_root(unstarted: Engine, layout: Layout) -> None:
    root = unstarted.data_root

    def move_to_new_disk() -> None:
        copy = layout.new_folder()
        subprocess.run(["cp", "-aT", root, copy], check=True)
        layout.mount(copy, root)

    layout.mount(layout.new_folder(), root)
    engine = started(unstarted)
    engine.cli("run", "-d", "--name=db", "--stop-timeout=0", "-v", "db:/v", "busybox", "sleep", "infinity")
    engine.stop()
    move_to_new_disk()
    with pytest.raises(AssertionError, match="was replaced while containers were running"):
        engine.start()
    layout.unmount(root)
    engine.start()
    engine.cli("exec", "db", "touch", "/v/row")
    engine.cli("stop", "db")
    engine.stop()
    move_to_new_disk()
    engine.start()
    assert in_volume(engine, "ls") == "row"


def test_a_data_root_can_be_copied_over_an_earlier_copy_of_the_running_engine(
    unstarted: Engine, layout: Layout
) -> None:
    """That is how `rsync` is used to keep the downtime short. Without `--delete`, it leaves the first pass's files."""
    root = unstarted.data_root
    copy = layout.new_folder()
    layout.mount(layout.new_folder(), root)
    engine = started(unstarted)
    for path in root.glob("*.db*"):
        shutil.copy(path, copy)
    engine.cli("run", "--name=late", "--network=none", "-e", "WORD=secret", "busybox", "touch", "/mark")
    engine.cli("commit", "late", "committed")
    engine.stop()
    subprocess.run(["cp", "-aT", root, copy], check=True)
    layout.mount(copy, root)
    engine.start()
    assert "WORD=secret" in engine.json("/containers/late/json")["Config"]["Env"]
    assert engine.out("run", "--rm", "--network=none", "committed", "ls", "/mark") == "/mark"


def test_a_log_that_is_lost_can_be_restored(unstarted: Engine, tmp_path: Path) -> None:
    engine = started(unstarted)
    engine.cli("run", "--name=db", "--network=none", "busybox", "sh", "-c", "ls /mark; touch /mark")
    engine.stop()
    backup = tmp_path / "backup"
    backup.mkdir()
    shutil.move(engine.data_root / "events.db", backup)
    restored = run_ishmaeld("restore", *engine.arguments, str(backup))
    assert restored.returncode == 0, restored.stderr
    engine.start()
    assert engine.out("start", "-a", "db") == "/mark"


@pytest.mark.parametrize("is_running", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_unknown_data_is_deleted_only_when_it_is_named(unstarted: Engine, is_running: bool) -> None:
    engine = unstarted
    engine.start()
    folders = ("containers", "kept", "rootfs", "snapshots", "volumes")
    unknown = [engine.data_root / folder / (str(number) * 64) for number, folder in enumerate(folders)]
    for path in unknown:
        (path / "_data").mkdir(parents=True)
    engine.restart()
    prune_and_repair(engine)
    if not is_running:
        engine.stop()
    assert doctor(engine, "--repair").stdout.count("deletes it for good") == len(unknown)
    refused = doctor(engine, "--repair", unknown[0].name, "mistyped")
    assert (refused.returncode, refused.stderr.split()[-1]) == (2, "mistyped")
    assert all(path.exists() for path in unknown)
    doctor(engine, "--repair", *(path.name for path in unknown[1:]))
    assert [path for path in unknown if path.exists()] == unknown[:1]


def test_a_removed_link_leaves_its_target_and_frees_the_name(unstarted: Engine, layout: Layout) -> None:
    engine = started(unstarted)
    engine.cli("volume", "create", "db")
    link = engine.data_root / "volumes/db"
    engine.stop()  # Its reactor may still be creating the folder.
    shutil.rmtree(link)
    disk = layout.new_folder()
    (disk / "_data").mkdir()
    target = layout.new_folder()
    layout.mount(disk, target)
    link.symlink_to(target)
    engine.start()
    in_volume(engine, "touch file")
    assert not engine.post(f"/{PRUNES[-1]}")["VolumesDeleted"]
    engine.cli("volume", "rm", "db")
    layout.unmount(target)
    assert engine.json("/drift") == []
    engine.cli("undo")
    assert "is missing" in refusal(engine, "snapshot", "create", "db")
    layout.mount(disk, target)
    assert in_volume(engine, "ls") == "file"
    engine.cli("volume", "rm", "db")
    engine.forget()
    assert in_volume(engine, "ls") == ""
    assert (target / "_data/file").exists()


def test_a_mount_in_a_removed_container_is_reported_and_not_emptied(unstarted: Engine, layout: Layout) -> None:
    engine = started(unstarted)
    container = engine.out("create", "busybox")
    disk = layout.new_folder()
    (disk / "file").touch()
    layout.mount(disk, engine.data_root / "containers" / container / "mounted")
    engine.cli("rm", container)
    engine.forget()
    (outcome,) = engine.post("/drift/repair")
    layout.unmount(Path(outcome["difference"]["subject"]))
    assert "unmount it by hand" in outcome["error"]
    assert (disk / "file").exists()


@pytest.mark.parametrize(
    ("place", "kind"), [("db/_data", "bind"), ("db/_data", "link"), ("db", "bind"), ("db", "link")]
)
@pytest.mark.core
def test_a_mount_or_link_is_restored_in_place(unstarted: Engine, layout: Layout, place: str, kind: str) -> None:
    engine = unstarted
    engine.start()
    data = Path(engine.post("/volumes/create", {"Name": "db"})["Mountpoint"])
    path = engine.data_root / "volumes" / place
    engine.stop()  # Its reactor may still be creating the folder.
    shutil.rmtree(path)
    layout.place(path, kind)
    data.mkdir(exist_ok=True)
    engine.start()
    inode = data.stat().st_ino
    (data / "file").write_text("old")
    engine.cli("snapshot", "create", "db", "--name", "one")
    (data / "file").write_text("new")
    engine.cli("snapshot", "restore", "db@one")
    assert (data / "file").read_text() == "old"
    (saved,) = (row["Name"] for row in engine.json("/snapshots") if row["Name"] != "one")
    engine.cli("snapshot", "restore", f"db@{saved}")
    for row in engine.json("/snapshots"):
        engine.request("DELETE", f"/snapshots/db@{row['Name']}")
    assert entries(engine.data_root, "snapshots") == []
    assert (data.stat().st_ino, (data / "file").read_text()) == (inode, "new")


@pytest.mark.core
def test_a_restore_takes_neither_an_inner_mount_nor_an_unknown_folder(unstarted: Engine, layout: Layout) -> None:
    engine = unstarted
    engine.start()
    data = Path(engine.post("/volumes/create", {"Name": "db"})["Mountpoint"])
    engine.cli("snapshot", "create", "db", "--name", "one")
    layout.place(data / "wal", "bind")
    assert f"mounted at {data}/wal" in refusal(engine, "snapshot", "restore", "db@one")
    layout.unmount(data / "wal")
    engine.cli("volume", "rm", "db")
    (data / "unknown").mkdir(parents=True)
    for command in ("snapshot restore db@one", "volume create -o from=db@one db"):
        assert "the folder of volume db exists" in refusal(engine, *command.split())
    assert (data / "unknown").exists()


@pytest.mark.parametrize("kind", ["bind", pytest.param("link to a disk", marks=pytest.mark.slow)])
def test_every_folder_can_be_elsewhere(unstarted: Engine, layout: Layout, kind: str, tmp_path: Path) -> None:
    """A sample of what ISHMAEL_LAYOUT does for all tests."""
    layout.arrange(dict.fromkeys(FOLDERS, kind))
    engine = started(unstarted)
    (tmp_path / "Dockerfile").write_text("FROM busybox\nRUN --mount=type=cache,target=/cache touch /built\n")
    engine.cli("build", "--network=none", "-t", "built", str(tmp_path))
    engine.post("/build/prune?all=1")
    engine.cli("run", "--name=db", "--network=none", "-v", "db:/v", "built", "cp", "/built", "/v")
    engine.cli("commit", "db", "committed")
    engine.cli("snapshot", "create", "db", "--name", "one")
    in_volume(engine, "rm built")
    engine.cli("snapshot", "restore", "db@one")
    engine.cli("volume", "create", "-o", "from=db", "clone")
    engine.cli("volume", "rm", "clone")
    engine.restart()
    engine.cli("undo")
    assert in_volume(engine, "ls", "clone") == "built"
    prune_and_repair(engine)
    assert engine.out("volume", "ls", "-q") == ""
    assert engine.json("/drift") == []
    settled_without_leaks(engine)
    assert layout.damage() == []


@pytest.mark.slow
def test_the_limits_of_undo_count_for_each_file_system(unstarted: Engine, layout: Layout) -> None:
    layout.mount("small", unstarted.data_root / "volumes", "-ttmpfs", "-osize=20m")
    engine = started(unstarted)

    def kept() -> set[str]:
        return {item["Name"] for removal in engine.json("/undo") for item in removal["Objects"] if not item["NotKept"]}

    engine.cli("run", "--name=large", "--network=none", "busybox", "dd", "if=/dev/zero", "of=/file", "bs=1M", "count=9")
    engine.cli("rm", "large")
    for name in ("first", "second"):
        in_volume(engine, "head -c 4000000 /dev/zero > file", name)
        engine.cli("volume", "rm", name)
    engine.wait_for(lambda: kept() == {"large", "second"}, 60)
    engine.wait_for(
        lambda: shutil.disk_usage(engine.data_root / "volumes").free > 16_000_000
    )  # Files go after records.
    (engine.data_root / "volumes/filler").write_bytes(bytes(15_000_000))
    engine.wait_for(lambda: kept() == {"large"}, 60)


def test_nothing_takes_an_empty_mount_point_for_the_data(unstarted: Engine, layout: Layout) -> None:
    root = unstarted.data_root
    commands = {
        "volumes": ["rollback app", f"run --rm -v {root}/volumes/db/_data:/v busybox true"],
        "rootfs": ["commit app"],
        "containers": ["logs app"],
        "snapshots": ["snapshot rm db@one"],
    }
    disks = {folder: layout.new_folder() for folder in commands}
    for folder, disk in disks.items():
        layout.mount(disk, root / folder)
    engine = started(unstarted)
    for deploy in (one_service.up, one_service.upgrade):
        deploy(engine, "app", "--stop-signal=KILL", "-v", "db:/v", "busybox", "sleep", "1000")
    engine.cli("snapshot", "create", "db", "--name", "one")
    pid = engine.json("/containers/app/json")["State"]["Pid"]
    for folder, disk in disks.items():
        layout.unmount(root / folder)
        for command in commands[folder]:
            assert f"the disk of {root / folder} is missing" in refusal(engine, *command.split())
        layout.mount(disk, root / folder)
    assert engine.json("/containers/app/json")["State"]["Pid"] == pid


@pytest.mark.parametrize("folder", ["content", "layers"])
def test_no_image_is_added_while_its_disk_is_missing(unstarted: Engine, layout: Layout, folder: str) -> None:
    disk = layout.new_folder()
    layout.mount(disk, unstarted.data_root / folder)
    engine = started(unstarted)
    archive = image_of(layer_of({"file": b"new"})).docker_archive("new:1")
    layout.unmount(engine.data_root / folder)
    assert b"is missing" in engine.request("POST", "/images/load", archive)[1]
    layout.mount(disk, engine.data_root / folder)
    assert engine.request("GET", "/images/new:1/json")[0] == 404


@pytest.mark.slow
def test_a_build_cache_that_arrives_late_after_a_power_cut_is_not_used(
    unstarted: Engine, layout: Layout, tmp_path: Path
) -> None:
    builds = unstarted.data_root / "builds"
    disk = layout.new_folder()
    layout.mount(disk, builds)
    engine = started(unstarted)
    install_buildx(engine)
    (tmp_path / "Dockerfile").write_text(
        "FROM busybox AS step\nRUN echo whole > /f\nFROM scratch\nCOPY --from=step /f /"
    )
    engine.cli("build", f"--output={tmp_path}/first", str(tmp_path))
    engine.stop()
    layout.unmount(builds)
    (disk / "boot").write_text("an earlier boot")
    for file in disk.glob("*/diff/f"):
        file.write_text("")
        (file.parents[1] / "synced").unlink(missing_ok=True)
    engine.start()
    layout.mount(disk, builds)
    engine.cli("build", f"--output={tmp_path}/second", str(tmp_path))
    assert (tmp_path / "second/f").read_text() == "whole\n"
