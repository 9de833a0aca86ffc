"""Kept objects are never in the way: their time ends, and they give way to a writer on a small disk."""

import dataclasses
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deadlines import DEADLINE_S
from tests.e2e.disk.small_disk import IS_FULL_TRIAL, MB, engine_on_small_disk
from tests.e2e.undo.conftest import ANY_DISK, undo_flag
from tests.support.audit import settled_without_leaks
from tests.support.engine import Engine, running_engine
from tests.support.images import PLATFORM, busybox_image, image_of, layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.rootless import RootlessEngine
from tests.support.servers.registry import running_registry

pytestmark = [pytest.mark.root, pytest.mark.slow]


@pytest.fixture
def small_disk_engine() -> Iterator[Engine]:
    """An engine with the default limits on a disk of 1 GB."""
    with engine_on_small_disk(1000 * MB, {}) as engine:
        yield engine


def kept_names(engine: Engine) -> list[str]:
    return [item["Name"] for removal in engine.json("/undo") for item in removal["Objects"] if not item["NotKept"]]


@pytest.mark.timeout(300)
def test_kept_files_are_deleted_when_a_writer_needs_the_space(small_disk_engine: Engine) -> None:
    """Kept data has filled its share, and 950 MB arrive at 100 MB/s."""
    engine = small_disk_engine
    for number in range(4):
        data = Path(engine.post("/volumes/create", {"Name": f"old{number}"})["Mountpoint"])
        (data / "file").write_bytes(bytes(80 * MB))
        engine.request("DELETE", f"/volumes/old{number}")
    engine.wait_for(lambda: kept_names(engine) == ["old1", "old2", "old3"])

    chunk = bytes(10 * MB)
    with (Path(engine.post("/volumes/create", {"Name": "busy"})["Mountpoint"]) / "file").open("wb", 0) as file:
        for _ in range(95):
            began = time.monotonic()
            assert file.write(chunk) == len(chunk)
            time.sleep(max(0.0, began + 0.1 - time.monotonic()))
    assert kept_names(engine) == []

    engine.request("DELETE", "/volumes/busy")
    assert engine.json("/undo")[0]["Objects"][-1]["NotKept"] == "less than 15% of the disk was free"
    engine.wait_for(lambda: (usage := os.statvfs(engine.data_root)).f_bavail * usage.f_frsize > 900 * MB)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("settings", [{}, {"disk": {"keep-free": "10%"}}] if IS_FULL_TRIAL else [{}], ids=str)
def test_a_container_gets_disk_space_by_evicting_kept_files(settings: dict[str, object]) -> None:
    """Kept data has filled its share, and a container writes at 100 MB/s into all the space that it takes."""
    with engine_on_small_disk(1000 * MB, settings) as engine:
        engine.load_busybox()
        for number in range(3):
            data = Path(engine.post("/volumes/create", {"Name": f"old{number}"})["Mountpoint"])
            (data / "file").write_bytes(bytes(80 * MB))
            engine.request("DELETE", f"/volumes/old{number}")
        write = "dd if=/dev/zero of=/file$number bs=1000000 count=10 2>/dev/null"
        script = f"for number in $(seq 94); do sleep 0.1 & {write} || exit 1; wait; done"
        assert kept_names(engine) == ["old0", "old1", "old2"]
        engine.cli("run", "--network", "none", "busybox", "sh", "-c", script)
        engine.wait_for(lambda: kept_names(engine) == [])


@pytest.mark.timeout(300)
def test_info_warns_of_a_volume_that_is_too_large_to_be_kept(small_disk_engine: Engine) -> None:
    engine = small_disk_engine
    data = Path(engine.post("/volumes/create", {"Name": "ledger"})["Mountpoint"])
    (data / "file").write_bytes(bytes(300 * MB))
    engine.wait_for(lambda: "ledger" in str(engine.json("/info")["Warnings"]), timeout_s=DEADLINE_S + 30)
    assert "`docker undo` could not restore the volume ledger" in engine.cli("info").stderr


@pytest.mark.parametrize("settings", [{"enabled": False}, {"min-free": "100%"}, {"max-size": "3MB"}], ids=str)
def test_an_inherited_volume_stays_if_undo_cannot_keep_it(tmp_path: Path, settings: dict[str, object]) -> None:
    with running_engine(undo_flag(tmp_path, {**ANY_DISK, **settings})) as engine:
        write = "dd if=/dev/urandom of=/a/f count=4000 && cp /a/f /b/f"
        engine.cli("run", "--name=old", "-v", "/a", "-v", "/b", "busybox", "sh", "-c", write)
        engine.cli("create", "--rm", "--name=reader", "--volumes-from=old", "busybox", "true")
        engine.cli("rm", "old")
        engine.cli("start", "--attach", "reader")
        engine.wait_for(lambda: not engine.json("/containers/json?all=1"))
        files = [Path(volume["Mountpoint"]) / "f" for volume in engine.json("/volumes")["Volumes"]]
        assert [file.stat().st_size for file in files] == [4000 * 512] * 2


def test_jobs_that_write_nothing_do_not_displace_data(tmp_path: Path) -> None:
    with running_engine(undo_flag(tmp_path, {**ANY_DISK, "max-objects": 2})) as engine:
        engine.load_busybox()
        write = "echo orders | tee /file /data/file"
        engine.cli("run", "--name", "db", "--network", "none", "-v", "data:/data", "busybox", "sh", "-c", write)
        engine.cli("rm", "db")
        engine.cli("volume", "rm", "data")
        for _ in range(3):
            engine.cli("run", "--name", "job", "--network", "none", "-v", "/scratch", "busybox", "echo", "output")
            engine.cli("rm", "-v", "job")
        engine.wait_for(lambda: len(kept_names(engine)) <= 4)
        assert kept_names(engine)[2:] == ["data", "db"]


def test_undo_pulls_an_image_without_kept_layers_and_records_expire(tmp_path: Path) -> None:
    flag = undo_flag(tmp_path, {**ANY_DISK, "min-free-for-images": "100%"})
    with running_engine(flag) as engine, standing_in(engine.name):
        with running_registry(tmp_path) as registry:
            registry.push("app", "1", image_of(layer_of({"a": b"a" * 1000})))
            name = f"{registry.address}/app:1"
            engine.cli("pull", name)
            before = engine.json(f"/images/{name}/json")
            layers = len(list((engine.data_root / "layers").iterdir()))
            engine.request("DELETE", f"/images/{name}")
            assert len(list((engine.data_root / "layers").iterdir())) == layers - 1
            engine.post("/undo/restore")
            after = engine.json(f"/images/{name}/json")
            assert [after[key] == before[key] for key in ("Id", "RepoTags", "RepoDigests")] == [True] * 3
        engine.post("/volumes/create", {"Name": "data"})
        for path in ("/volumes/data", f"/images/{name}"):
            engine.request("DELETE", path, **{"X-Request-Id": "one command"})
        status, answer = engine.request("POST", "/undo/restore")
        assert (status, b"its pull failed" in answer) == (409, True)
        assert not engine.json("/volumes")["Volumes"]

        undo_flag(tmp_path, {"keep-for": "1ms"})
        engine.restart()
        engine.wait_for(lambda: engine.json("/undo") == [])
        settled_without_leaks(engine)


def test_a_prune_frees_layers_that_an_undo_can_pull(engine: Engine, tmp_path: Path) -> None:
    engine.cli("create", "busybox")
    with standing_in(engine.name), running_registry(tmp_path) as registry:
        registry.push("app", "1", image_of(layer_of({"a": b"a" * 1000})))
        layers = set((engine.data_root / "layers").iterdir())
        engine.cli("pull", f"{registry.address}/app:1")
        foreseen = engine.out("image", "prune", "-af", "--filter", "dry-run=true").splitlines()[-1]
        assert engine.out("image", "prune", "-af").splitlines()[-1] == foreseen
        kilobytes = float(foreseen.removeprefix("Total reclaimed space: ").removesuffix("kB"))
        assert 1 < kilobytes < 2, "the file of 1 kB, its compressed layer and the configuration"
        assert set((engine.data_root / "layers").iterdir()) <= layers
        assert "needs a pull" in engine.out("undo", "--list")
        engine.cli("undo")
        engine.cli("rmi", f"{registry.address}/app:1")


def test_undo_pulls_an_image_to_which_another_index_gave_a_false_variant(engine: Engine, tmp_path: Path) -> None:
    engine.cli("create", "busybox")
    with standing_in(engine.name), running_registry(tmp_path) as registry:
        image = image_of(layer_of({"b": b"b"}))
        index = registry.push_index("other", "1", {f"{PLATFORM}/false": image})
        registry.push("app", "1", image)
        engine.cli("pull", f"--platform={PLATFORM}/false", f"{registry.address}/other:1")
        engine.cli("pull", f"{registry.address}/app:1")
        engine.cli("rmi", f"{registry.address}/other:1")
        registry.request("DELETE", f"/v2/other/manifests/{index}")
        engine.cli("image", "prune", "-af")
        engine.cli("undo", f"{registry.address}/app:1")
        engine.cli("rmi", f"{registry.address}/app:1")


def test_a_rootless_engine_restores_files_of_other_users() -> None:
    engine = RootlessEngine()
    try:
        engine.start()
        engine.request("POST", "/images/load", busybox_image().docker_archive("busybox:latest"))
        script = "mkdir -m 700 /data/private; chown 999 /data/private"
        engine.cli("run", "--name", "job", "--network", "none", "-v", "data:/data", "busybox", "sh", "-c", script)
        engine.cli("rm", "job")
        engine.cli("volume", "rm", "data")
        engine.post("/undo/restore?name=job")
        look = (
            "run",
            "--rm",
            "--network",
            "none",
            "--volumes-from",
            "job",
            "busybox",
            "stat",
            "-c",
            "%u",
            "/data/private",
        )
        assert engine.out(*look) == "999"
    finally:
        engine.close()


def test_an_immutable_file_is_reported_and_the_others_are_erased() -> None:
    with engine_on_small_disk(100 * MB, {}, ext4=True) as engine:
        engine.out("volume", "create", "data")
        folder = engine.data_root / "volumes/data/_data"
        for number in range(5):
            (folder / f"secret-{number}").touch()
        first = next(folder.iterdir())
        subprocess.run(["chattr", "+i", first], check=True)
        engine.out("volume", "rm", "data")
        assert engine.request("POST", "/undo/forget?all=1")[0] == 200
        trash = engine.data_root / "trash"
        assert [path.name for path in trash.rglob("secret-*")] == [first.name]
        assert [outcome["difference"]["subject"] for outcome in engine.json("/drift")] == [str(trash)]


def test_each_name_of_a_pruned_image_is_pulled_again_with_its_own_manifest(tmp_path: Path) -> None:
    image = image_of(layer_of({"a": b"a"}), oci=True)
    with (
        running_engine(undo_flag(tmp_path, ANY_DISK)) as engine,
        standing_in(engine.name),
        running_registry(tmp_path / "registry") as registry,
    ):
        digests = {}
        for codec in ("gzip", "zstd"):
            name = f"{registry.address}/app:{codec}"
            digests[name] = registry.push("app", codec, dataclasses.replace(image, compress=codec, blobs={}).build())
            engine.cli("pull", name)
        engine.cli("image", "prune", "--all", "--force")
        engine.post("/undo/restore")
        assert {name: engine.json(f"/images/{name}/json")["Descriptor"]["digest"] for name in digests} == digests

        engine.cli("image", "prune", "--all", "--force")
        gone = digests[f"{registry.address}/app:zstd"]
        for link in (tmp_path / "registry").rglob(f"revisions/{gone.replace(':', '/')}/link"):
            link.unlink()
        (warning,) = engine.post("/undo/restore")["Warnings"]
        assert f"app@{gone} could not be pulled" in warning
