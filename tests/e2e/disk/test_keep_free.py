"""A real engine with `keep-free` on a small disk. The trial `crash` runs it with 1,000 images on 1 GB."""

import json
import os
import subprocess
import time
from collections import Counter
from pathlib import Path
from urllib.parse import quote

import pytest

from engine.aggregates.system.disk import FreeingStep, SpaceFreed
from tests.e2e.disk.small_disk import IS_FULL_TRIAL, MB, engine_on_small_disk, free_bytes
from tests.support.audit import events_of
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import Engine, running_engine
from tests.support.guides import Guide, config_flag
from tests.support.images import busybox_layer, image_of, layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import running_registry
from tests.support.upgrade import one_service

pytestmark = pytest.mark.root
IMAGES, DISK_BYTES, KEEP_FREE = (1000, 1000 * MB, "10%") if IS_FULL_TRIAL else (20, 160 * MB, "50%")
CONFIG_HASH = "com.docker.compose.config-hash"
FLOOD = "line=$(printf %08000d 0); while :; do yes $line | head -c 2000000; sleep 0.1; done"
"""Writes up to 20 MB a second."""


def run(engine: Engine, image: str, *command: str, **host: object) -> None:
    """Run a container to its successful end, and remove it."""
    body = {"Image": image, "Cmd": command, "HostConfig": {"NetworkMode": "none", **host}}
    container_id = engine.post("/containers/create", body)["Id"]
    engine.post(f"/containers/{container_id}/start")
    assert engine.post(f"/containers/{container_id}/wait")["StatusCode"] == 0
    assert engine.request("DELETE", f"/containers/{container_id}")[0] == 204


def pull(engine: Engine, name: str) -> None:
    status, answer = engine.request("POST", f"/images/create?fromImage={name}")
    assert (status, b"errorDetail" in answer) == (200, False), answer


@pytest.mark.timeout(3600 if IS_FULL_TRIAL else 300)
def test_images_are_pulled_and_run_beside_a_flood_of_output(tmp_path: Path) -> None:
    """No request fails, and what cannot be had again stays."""
    settings = {
        "disk": {"keep-free": KEEP_FREE, "images-unused-for": "2s"},
        "log-opts": {"max-size": "2m", "max-file": "1000"},
    }
    with (
        engine_on_small_disk(DISK_BYTES, settings, ext4=IS_FULL_TRIAL) as engine,
        standing_in(engine.name),
        running_registry(tmp_path) as registry,
    ):
        engine.load_busybox()
        context = layer_of({"Dockerfile": b"FROM busybox\nCOPY made /\n", "made": b"here"})
        assert b"Successfully built" in engine.request("POST", "/build?t=built", context)[1]
        run(engine, "built", "cp", "/made", "/data", Binds=["data:/data"])
        engine.cli("run", "-d", "--name", "flood", "--network", "none", "busybox", "sh", "-c", FLOOD)
        base = busybox_layer()
        least_free_bytes = DISK_BYTES
        for number in range(IMAGES):
            top = layer_of({"number": b"%d" % number, "filler": bytes(3 * MB)})
            registry.push("app", str(number), image_of(base, top, compress="none", oci=True))
            name = f"{registry.address}/app:{number}"
            began = time.monotonic()
            pull(engine, name)
            run(engine, name, "grep", "-qx", str(number), "/number")
            if number == 0:
                engine.post(f"/images/{name}/tag?repo=pinned")
            least_free_bytes = min(least_free_bytes, free_bytes(engine))
            time.sleep(max(0.0, began + 0.25 - time.monotonic()))  # The images of two seconds must fit.

        assert engine.out("logs", "--tail", "1", "flood")
        engine.cli("kill", "flood")
        run(engine, "built", "cmp", "/made", "/data/made", Binds=["data:/data"])
        run(engine, "pinned", "grep", "-qx", "0", "/number")
        freed: Counter[FreeingStep] = Counter()
        for recorded in events_of(engine):
            if isinstance(recorded.event, SpaceFreed):
                freed[recorded.event.step] += recorded.event.freed_bytes
        print(f"least free: {least_free_bytes // MB} MB; freed:", {step.value: freed[step] // MB for step in freed})
        assert freed[FreeingStep.ROTATED_OUTPUT] > 2 * MB
        assert freed[FreeingStep.UNUSED_IMAGES] > 6 * MB
        why = " ".join(engine.replay("why", f"{registry.address}/app:1").stdout.split())
        assert "The engine removed image" in why
        assert "less free space than keep-free, and nothing had used the image for" in why


@pytest.mark.slow
def test_the_largest_users_are_named_when_nothing_is_left_to_free() -> None:
    with engine_on_small_disk(100 * MB, {"disk": {"keep-free": "50%"}}) as engine:
        file = Path(engine.post("/volumes/create", {"Name": "hog"})["Mountpoint"]) / "file"
        file.write_bytes(bytes(60 * MB))

        def causes() -> list[str]:
            return [row["Cause"] for row in engine.json("/health")["Conditions"] if row["Kind"] == "disk"]

        (cause,) = engine.wait_for(causes)
        assert cause.endswith("nothing left to free; most is taken by volume hog (60MB)")
        file.unlink()
        engine.wait_for(lambda: not causes())


@pytest.mark.slow
def test_a_replaced_container_that_fills_the_disk_is_named_as_a_rollback_target() -> None:
    with engine_on_small_disk(100 * MB, {"disk": {"keep-free": "50%"}}) as engine:
        engine.load_busybox()
        one_service.up(engine, "shop", "--init", "busybox", "sleep", "1000")
        engine.cli("exec", "shop", "sh", "-c", f"head -c {60 * MB} /dev/zero > /junk")

        def causes() -> str:
            return " ".join(row["Cause"] for row in engine.json("/health")["Conditions"])

        engine.wait_for(lambda: "the files of container shop" in causes())
        one_service.upgrade(engine, "shop", "--init", "busybox", "sleep", "1000")
        engine.wait_for(lambda: "`docker rollback --forget shop` deletes" in causes(), timeout_s=60)


@pytest.mark.slow
def test_undo_gives_up_the_container_that_has_used_up_the_inodes() -> None:
    with engine_on_small_disk(100 * MB, {}) as engine:
        subprocess.run(["mount", "-o", "remount,nr_inodes=4000", engine.data_root], check=True)
        engine.load_busybox()
        script = "i=0; while touch /tmp/$i; do i=$((i + 1)); done; rm /tmp/1?"
        engine.cli("run", "busybox", "sh", "-c", script)
        engine.cli("container", "prune", "-f")
        engine.wait_for(lambda: os.statvfs(engine.data_root).f_ffree > 3000)


@pytest.mark.slow
def test_the_disk_guide_works_and_prune_filters_by_last_use(tmp_path: Path) -> None:
    with running_engine(config_flag(tmp_path)) as engine:
        engine.load_busybox()
        install_cli_plugins(engine)
        with Guide("guides/disk.md", tmp_path) as guide:
            guide.run(engine)
        assert engine.json("/system/df")["Containers"][0]["SizeRw"] > 3 * MB

        def last_use() -> str:
            return str(engine.json("/images/busybox/json")["Metadata"]["LastUsedTime"])

        def prune(unused_for: str) -> tuple[int, bytes]:
            filters = quote(json.dumps({"dangling": ["false"], "unused-for": [unused_for]}))
            return engine.request("POST", f"/images/prune?filters={filters}")

        created = last_use()
        assert b"busybox" not in prune("0s")[1]
        engine.cli("rm", "talker")
        assert last_use() > created
        assert [prune(text)[0] for text in ("soon", "-1h")] == [400, 400]
        assert b"busybox" not in prune("1h")[1]
        assert b"busybox" in prune("1ms")[1]


@pytest.mark.slow
def test_a_small_volume_is_not_blamed_for_the_files_of_other_programs() -> None:
    with engine_on_small_disk(100 * MB, {"disk": {"keep-free": "50%"}}) as engine:
        Path(engine.post("/volumes/create", {"Name": "small"})["Mountpoint"], "file").write_bytes(bytes(4 * MB))
        (engine.data_root / "foreign").write_bytes(bytes(60 * MB))
        (condition,) = engine.wait_for(lambda: engine.json("/health")["Conditions"])
        assert "most is taken by files other than images, containers and volumes (" in condition["Cause"]
