"""A volume whose folder was deleted, or left out of a copy of the data root, does not pass for an empty one."""

import shutil

import pytest

from tests.support.engine import Engine

MISSING = "the files of volume db are missing"
RUN = ("run", "--rm", "--network=none", "-v", "db:/data", "busybox")


@pytest.mark.core
@pytest.mark.parametrize("folder", ["db", "db/_data"])
def test_a_lost_volume_is_not_used_until_a_person_accepts_the_loss(unstarted: Engine, folder: str) -> None:
    engine = unstarted
    engine.start()
    engine.load_busybox()
    engine.cli(*RUN, "touch", "/data/rows")
    engine.cli("create", "--name=app", "-v", "db:/data", "busybox", "true")
    engine.stop()
    shutil.rmtree(engine.data_root / "volumes" / folder)
    engine.start()
    engine.post("/drift/repair")

    for command in (
        ("start", "app"),
        ("cp", "app:/data", "-"),
        ("create", "-v", "db:/bin", "busybox", "true"),
        ("volume", "create", "--opt", "from=db", "clone"),
        ("snapshot", "create", "db"),
    ):
        assert MISSING in engine.cli(*command, check=False).stderr, command
    engine.wait_for(lambda: MISSING in engine.request("GET", "/health")[1].decode())

    engine.post("/drift/repair?confirm=db")
    assert engine.out(*RUN, "ls", "/data") == ""
    engine.wait_for(lambda: MISSING not in engine.request("GET", "/health")[1].decode())


@pytest.mark.parametrize("options", [[], ["--discard-present"]])
def test_a_snapshot_restores_a_volume_that_was_lost_while_the_engine_ran(unstarted: Engine, options: list[str]) -> None:
    engine = unstarted
    engine.start()
    engine.load_busybox()
    engine.cli(*RUN, "touch", "/data/rows")
    engine.cli("snapshot", "create", "db", "--name", "one")
    shutil.rmtree(engine.data_root / "volumes/db")
    assert MISSING in engine.cli(*RUN, "true", check=False).stderr
    engine.cli("snapshot", "restore", *options, "db@one")
    assert engine.out(*RUN, "ls", "/data") == "rows"


def test_a_link_without_a_target_does_not_count_as_repaired(unstarted: Engine) -> None:
    engine = unstarted
    engine.start()
    engine.load_busybox()
    engine.cli(*RUN, "true")
    engine.stop()
    data = engine.data_root / "volumes/db/_data"
    data.rmdir()
    data.symlink_to(engine.root / "gone")
    engine.start()
    (outcome,) = engine.post("/drift/repair?confirm=db")
    assert "a link without a target" in outcome["error"]

    data.unlink()
    engine.post("/drift/repair?confirm=db")
    engine.cli(*RUN, "true")


def test_a_stopped_container_that_has_lost_its_files_is_reported(unstarted: Engine) -> None:
    engine = unstarted
    engine.start()
    engine.load_busybox()
    engine.cli("create", "busybox", "true")
    engine.cli("run", "--name=app", "--network=none", "busybox", "touch", "/rows")
    container_id = engine.json("/containers/app/json")["Id"]
    shutil.rmtree(engine.data_root / "rootfs")
    assert [outcome["difference"]["subject"] for outcome in engine.json("/drift")] == [container_id]


def test_a_lost_writable_layer_is_not_replaced_by_an_empty_one(unstarted: Engine) -> None:
    engine = unstarted
    engine.start()
    engine.load_busybox()
    engine.cli("run", "--name=app", "--network=none", "busybox", "sh", "-c", "echo row >> /rows; wc -l < /rows")
    layer = engine.data_root / "rootfs" / engine.json("/containers/app/json")["Id"]
    moved = layer.rename(layer.with_name("moved"))
    for command in (("start", "app"), ("commit", "app"), ("export", "-o", str(engine.root / "app.tar"), "app")):
        assert f"put {layer}/upper back" in engine.cli(*command, check=False).stderr

    moved.rename(layer)
    assert engine.out("start", "--attach", "app") == "2"


def test_a_lost_folder_is_not_created_for_a_bind_nor_behind_a_link(unstarted: Engine) -> None:
    engine = unstarted
    engine.start()
    engine.load_busybox()
    engine.cli(*RUN, "true")
    folder = engine.data_root / "volumes/db"
    (folder / "_data").rmdir()
    alias = engine.root / "alias"
    alias.symlink_to(engine.data_root)
    for source in (folder / "_data", folder / "_data/dumps", alias / "volumes/db/_data"):
        assert MISSING in engine.cli("run", "-v", f"{source}:/data:ro", "busybox", "true", check=False).stderr

    folder.symlink_to(folder.rename(engine.root / "elsewhere"))
    assert MISSING in engine.cli(*RUN, "true", check=False).stderr
    engine.post("/drift/repair?confirm=db")
    engine.cli(*RUN, "true")


def test_undo_does_not_bring_a_lost_volume_back_empty(unstarted: Engine) -> None:
    engine = unstarted
    engine.start()
    engine.cli("volume", "create", "db")
    (engine.data_root / "volumes/db/_data").rmdir()
    engine.cli("volume", "rm", "db")
    assert "are gone" in engine.cli("undo", "db", check=False).stderr
