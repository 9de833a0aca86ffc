"""What undo keeps, and for how long: expiry, a full disk, failing renames, prunes, subnets and protection."""

import json
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
import trio

from engine.aggregates.values.container.compose import CONFIG_HASH_LABEL, PROJECT_LABEL, SERVICE_LABEL
from tests.simulation.drivers.storage import FREE_BYTES, REGISTRY
from tests.simulation.lives import IMAGE
from tests.simulation.upgrade.compose import Compose, Service
from tests.support.images import layer_of
from tests.support.stories.engine import World, play

HOUR_NS = 3600 * 10**9


async def remove_web_and_data(world: World) -> None:
    await world.create("web", Binds=["data:/data"])
    await world.ask("POST", "/containers/web/start", status=204)
    await world.ask("DELETE", "/containers/web?force=1", status=204)
    await world.ask("DELETE", "/volumes/data", status=204)


def test_kept_files_and_keys_are_deleted_when_they_expire(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await remove_web_and_data(world)
        assert world.lives.engine is not None
        store = world.lives.engine.store
        for hours, is_kept in ((23, True), (2, False)):
            trio.lowlevel.current_clock().jump(hours * 3600)  # type: ignore[attr-defined]
            await trio.sleep(10)
            remains = (world.machine.rootfs, world.machine.kept_volumes, store.vault.owners())
            assert [bool(remain) for remain in remains] == [is_kept] * 3
        await world.ask("POST", "/undo/restore", status=404)

    play(tmp_path, story)


@pytest.mark.parametrize("steps_h", [(0, 1000), (-1000, 0)], ids=["forward", "back and corrected"])
def test_a_step_of_the_clock_erases_nothing(tmp_path: Path, steps_h: tuple[int, int]) -> None:
    async def story(world: World) -> None:
        await world.ask("GET", "/_ping")
        clock = world.lives.engine.store.clock
        clock.set_by_ns = steps_h[0] * HOUR_NS
        await remove_web_and_data(world)
        await trio.sleep(10)
        clock.set_by_ns = steps_h[1] * HOUR_NS
        await trio.sleep(30)
        await world.ask("POST", "/undo/restore", status=200)
        await trio.sleep(30)
        assert "data" in world.machine.volumes

    play(tmp_path, story)


def test_kept_files_are_deleted_even_if_the_log_has_no_room(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await remove_web_and_data(world)
        await trio.sleep(10)
        world.lives._faults.disk.full = True
        await trio.sleep(10)
        assert not world.machine.rootfs and not world.machine.kept_volumes
        world.lives._faults.disk.full = False
        await world.ask("POST", "/undo/restore", status=409)

    play(tmp_path, story)


def test_a_volume_whose_removal_fails_keeps_its_folder(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await world.ask("POST", "/volumes/create", {"Name": "data"}, status=201)
        world.refuse("keep volume", after=True)
        await world.ask("DELETE", "/volumes/data", status=500)
        await world.wait_until_settled()
        assert (list(world.machine.volumes), world.machine.kept_volumes) == (["data"], set())
        assert (await world.ask("GET", "/undo")).json == []

    play(tmp_path, story)


def test_a_prune_keeps_only_layers_that_no_registry_has(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        for name in ("removed", "deployed", "pruned"):
            await world.ask("POST", f"/images/create?fromImage={REGISTRY}/{name}:1", status=200)
        compose = Compose(world.lives)
        await compose.up({"web": Service(image=f"{REGISTRY}/deployed:1")})
        await compose.upgrade({"web": Service()})
        await world.ask("POST", "/build?t=built", layer_of({"Dockerfile": b"FROM scratch\nCOPY . /\n"}), status=200)
        await world.ask("DELETE", f"/images/{REGISTRY}/removed:1", status=200)
        await world.ask("POST", "/images/prune?filters=" + quote('{"dangling":["false"]}'), status=200)
        objects = (await world.ask("GET", "/undo")).json[0]["Objects"]
        kept = {item["Name"].removeprefix(f"{REGISTRY}/"): not item["NotKept"] for item in objects}
        assert kept.items() >= {"removed:1": True, "deployed:1": True, "pruned:1": False, "built:latest": True}.items()
        await world.wait_until_settled()
        await world.ask("POST", f"/undo/restore?name={REGISTRY}/pruned:1", status=200)

    play(tmp_path, story)


@pytest.mark.parametrize(("is_chosen", "expected"), [(False, {18}), (True, set(range(18, 32)))])
def test_kept_networks_never_push_new_ones_into_192_168(tmp_path: Path, is_chosen: bool, expected: set[int]) -> None:
    """A CI host makes a network with a new name for each job. Only subnets that a user chose are avoided."""

    async def story(world: World) -> None:
        subnets = set()
        for job in range(20):
            await world.ask("POST", "/networks/create", {"Name": f"job{job}"}, status=201)
            ipam = (await world.ask("GET", f"/networks/job{job}")).json["IPAM"]
            subnets.add(ipam["Config"][0]["Subnet"])
            await world.ask("DELETE", f"/networks/job{job}", status=204)
            if is_chosen:
                await world.ask("POST", "/networks/create", {"Name": f"own{job}", "IPAM": ipam}, status=201)
                await world.ask("DELETE", f"/networks/own{job}", status=204)
        assert subnets == {f"172.{number}.0.0/16" for number in expected}

    play(tmp_path, story)


def test_a_replacement_leaves_a_restored_network_its_subnet(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await world.ask("POST", "/networks/create", {"Name": "shop"}, status=201)
        await world.ask("DELETE", "/networks/shop", status=204)
        await world.ask("POST", "/networks/create", {"Name": "shop"}, status=201)
        await world.ask("POST", "/undo/restore?name=shop&replace=1", status=200)
        assert (await world.ask("GET", "/networks/shop")).json["IPAM"]["Config"][0]["Subnet"] == "172.18.0.0/16"

    play(tmp_path, story)


def test_a_new_subnet_avoids_a_route_that_the_host_had_at_the_start(tmp_path: Path) -> None:
    """A VPN may be down during the undo, and come back."""

    async def story(world: World) -> None:
        async def subnet_of(name: str) -> str:
            return str((await world.ask("GET", f"/networks/{name}")).json["IPAM"]["Config"][0]["Subnet"])

        await world.ask("POST", "/networks/create", {"Name": "shop"}, status=201)
        assert await subnet_of("shop") == "172.18.0.0/16"
        await world.ask("DELETE", "/networks/shop", status=204)
        other = {"Name": "other", "IPAM": {"Config": [{"Subnet": "172.18.0.0/16"}]}}
        await world.ask("POST", "/networks/create", other, status=201)
        world.lives.engine._reactors.network_planning.routes_at_start = ("172.19.0.0/16",)
        await world.ask("POST", "/undo/restore?name=shop", status=200)
        assert await subnet_of("shop") == "172.20.0.0/16"

    play(tmp_path, story)


def test_the_label_of_a_service_protects_its_volumes_and_not_its_containers(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        async def create(name: str, service: str, keep: str) -> None:
            labels = {PROJECT_LABEL: "shop", SERVICE_LABEL: service, CONFIG_HASH_LABEL: keep, "ishmael.keep": keep}
            body = {"Image": IMAGE, "Cmd": ["true"], "Labels": labels, "HostConfig": {"Binds": ["data:/data"]}}
            volumes = {"Volumes": {"/anonymous": {}}} if service == "db" else {}
            await world.ask("POST", f"/containers/create?name={name}", body | volumes, status=201)

        async def prune(kind: str, **filters: list[str]) -> Any:
            return (await world.ask("POST", f"/{kind}/prune?filters={quote(json.dumps(filters))}", status=200)).json

        await create("db", "db", "true")
        await create("backup", "backup", "false")
        assert len((await prune("containers", **{"dry-run": ["true"]}))["ContainersDeleted"]) == 2
        assert not (await prune("volumes", all=["true"], **{"dry-run": ["true"]}))["VolumesDeleted"]
        for name in ("db", "backup"):
            await world.ask("DELETE", f"/containers/{name}?v=1", status=204)
        assert not (await prune("volumes", all=["true"]))["VolumesDeleted"]
        assert len(world.machine.volumes) == 2
        assert "of service shop/db" in (await world.ask("DELETE", "/volumes/data", status=403)).json["message"]

        await create("db", "db", "false")
        await world.ask("DELETE", "/containers/db?v=1", status=204)
        await world.ask("DELETE", "/volumes/data", status=204)

    play(tmp_path, story)


def test_info_warns_of_volumes_that_would_not_be_kept(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        async def warnings_with(size: int) -> list[str]:
            world.machine.file_bytes |= {"data": size, "safe": size}
            world.machine.foreign_bytes = size
            await trio.sleep(15)
            return [line for line in (await world.ask("GET", "/info")).json["Warnings"] if "undo" in line]

        await world.ask("POST", "/volumes/create", {"Name": "data"}, status=201)
        await world.ask("POST", "/volumes/create", {"Name": "safe", "Labels": {"ishmael.keep": "true"}}, status=201)
        assert await warnings_with(200 * 10**9) == []
        (warning,) = await warnings_with(300 * 10**9)
        assert "the volume data (300GB) after a removal: kept files may take at most 25% of the disk" in warning
        assert await warnings_with(200 * 10**9) == []
        world.machine.foreign_bytes = 500 * 10**9
        await trio.sleep(5)
        warning = "the volume data after a removal: less than 15% of the disk is free"
        assert any(warning in line for line in (await world.ask("GET", "/info")).json["Warnings"])

    play(tmp_path, story)


def test_no_more_is_erased_while_the_disk_is_late_to_show_freed_space(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        machine = world.machine
        volume_bytes = 60 << 30
        for name in ("first", "second", "third"):
            await world.ask("POST", "/volumes/create", {"Name": name}, status=201)
            await world.ask("DELETE", f"/volumes/{name}", status=204)
            machine.file_bytes.update(dict.fromkeys(machine.kept_volumes, volume_bytes))
        await trio.sleep(10)
        machine.foreign_bytes = FREE_BYTES - (150 << 30)  # a little less than min-free
        await trio.sleep(30)
        machine.foreign_bytes -= volume_bytes
        await trio.sleep(60)
        assert len(machine.kept_volumes) == 2

    play(tmp_path, story)
