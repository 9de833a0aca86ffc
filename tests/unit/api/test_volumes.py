"""`/volumes`: creating, listing, removing and pruning volumes."""

import json
import urllib.parse
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from engine.aggregates.values.ids import ContainerID, VolumeName
from engine.aggregates.values.volume.drivers import LOCAL, VolumeDriver
from engine.aggregates.volume import ReferenceVolume, ReleaseVolume
from engine.reactors.settings import LiveSettings
from tests.support.served_engine import running_engine

USER = ContainerID("c" * 64)


def query(**filters: Any) -> str:
    return urllib.parse.urlencode({"filters": json.dumps(filters)})


async def test_a_volume_is_created_once_and_found_again(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        request = {"Name": "data", "Labels": {"a": "b"}}
        status, created = await engine.ask("POST", "/volumes/create", request)
        assert status == 201
        assert created["Mountpoint"] == f"{tmp_path}/volumes/data/_data"
        assert Path(created["Mountpoint"]).is_dir()
        assert (created["Name"], created["Driver"], created["Scope"], created["Labels"]) == (
            "data",
            "local",
            "local",
            {"a": "b"},
        )
        status, again = await engine.ask("POST", "/volumes/create", {"Name": "data", "Labels": {"other": "label"}})
        assert (status, again) == (201, created)
        assert await engine.ask("GET", "/volumes/data") == (200, created)
        assert await engine.ask("GET", "/volumes") == (200, {"Volumes": [created], "Warnings": None})


def _check_memory(options: Mapping[str, str], quotas: bool) -> None:
    if not options.get("megabytes", "").isdecimal():
        raise ValueError("megabytes must be a number")


def _in_memory(options: Mapping[str, str]) -> Mapping[str, str]:
    return {"type": "tmpfs", "device": "tmpfs", "o": f"size={options['megabytes']}m"}


MEMORY = VolumeDriver(name="memory", check=_check_memory, local_options=_in_memory)


async def test_a_custom_volume_driver_can_be_registered(tmp_path: Path) -> None:
    """The driver says what is mounted; users see the options that they gave."""

    def with_memory(app: object, settings: LiveSettings) -> None:
        settings.facts = replace(settings.facts, volume_drivers={LOCAL.name: LOCAL, MEMORY.name: MEMORY})

    async with running_engine(tmp_path, also=with_memory) as engine:
        request = {"Name": "scratch", "Driver": "memory", "DriverOpts": {"megabytes": "8"}}
        status, created = await engine.ask("POST", "/volumes/create", request)
        assert (status, created["Driver"], created["Options"]) == (201, "memory", {"megabytes": "8"})
        volume = engine.store.views.volumes.find("scratch").opened(engine.store.vault.decrypt)
        assert volume.local_options == {"type": "tmpfs", "device": "tmpfs", "o": "size=8m"}
        request = {"Name": "other", "Driver": "memory", "DriverOpts": {"megabytes": "many"}}
        status, answer = await engine.ask("POST", "/volumes/create", request)
        assert (status, answer["message"]) == (400, "create other: megabytes must be a number")


async def test_a_volume_without_a_name_is_anonymous(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        for body in (None, {}):
            status, created = await engine.ask("POST", "/volumes/create", body)
            assert status == 201
            assert len(created["Name"]) == 64
            assert created["Labels"] == {"com.docker.volume.anonymous": ""}


@pytest.mark.parametrize(
    ("body", "status", "message"),
    [
        ({"Name": "a"}, 400, "volume name is too short"),
        ({"Name": "a/b"}, 400, '"a/b" includes invalid characters for a local volume name'),
        ({"Name": "ab", "Driver": "nfsplugin"}, 404, "error looking up volume plugin nfsplugin"),
        ({"Name": "ab", "DriverOpts": {"colour": "red"}}, 400, 'invalid option: "colour"'),
        ({"Name": "ab", "DriverOpts": {"device": "/x"}}, 400, 'missing required option: "type"'),
    ],
)
async def test_invalid_volume_requests_are_refused(
    tmp_path: Path, body: dict[str, Any], status: int, message: str
) -> None:
    async with running_engine(tmp_path) as engine:
        got, answer = await engine.ask("POST", "/volumes/create", body)
        assert got == status
        assert message in answer["message"]
        assert (await engine.ask("GET", "/volumes"))[1]["Volumes"] == []


async def test_a_volume_in_use_stays_and_an_unused_one_is_removed_with_its_directory(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        await engine.ask("POST", "/volumes/create", {"Name": "data"})
        await engine.execute(ReferenceVolume(name=VolumeName("data"), container_id=USER))
        status, answer = await engine.ask("DELETE", "/volumes/data?force=1")
        assert (status, answer["message"]) == (409, f"remove data: volume is in use - [{USER}]")
        await engine.execute(ReleaseVolume(name=VolumeName("data"), container_id=USER))
        assert (await engine.ask("DELETE", "/volumes/data"))[0] == 204
        assert not (tmp_path / "volumes/data").exists()
        status, answer = await engine.ask("DELETE", "/volumes/data")
        assert (status, answer["message"]) == (404, "get data: no such volume")
        assert (await engine.ask("DELETE", "/volumes/data?force=true"))[0] == 204


async def test_a_failed_removal_is_reported_and_the_volume_stays(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        await engine.ask("POST", "/volumes/create", {"Name": "data"})
        engine.volumes.refuse = "device or resource busy"
        status, answer = await engine.ask("DELETE", "/volumes/data")
        assert (status, answer["message"]) == (500, "remove data: device or resource busy")
        assert (await engine.ask("GET", "/volumes/data"))[0] == 200


async def test_prune_removes_anonymous_volumes_and_optionally_named_ones(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        await engine.ask("POST", "/volumes/create", {"Name": "named"})
        _, created = await engine.ask("POST", "/volumes/create")
        (Path(created["Mountpoint"]) / "file").write_bytes(bytes(1000))
        status, report = await engine.ask("POST", "/volumes/prune")
        assert (status, report) == (200, {"VolumesDeleted": [created["Name"]], "SpaceReclaimed": 1000})
        assert (await engine.ask("POST", "/volumes/prune"))[1] == {"VolumesDeleted": [], "SpaceReclaimed": 0}
        _, report = await engine.ask("POST", f"/volumes/prune?{query(all=['True'])}")
        assert report["VolumesDeleted"] == ["named"]


async def test_lists_are_filtered(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        await engine.ask("POST", "/volumes/create", {"Name": "data", "Labels": {"tier": "db"}})
        await engine.ask("POST", "/volumes/create", {"Name": "cache"})
        await engine.execute(ReferenceVolume(name=VolumeName("cache"), container_id=USER))

        async def names(**filters: Any) -> list[str]:
            _, listed = await engine.ask("GET", f"/volumes?{query(**filters)}")
            return [row["Name"] for row in listed["Volumes"]]

        assert await names(dangling=["true"]) == ["data"]
        assert await names(dangling=["false"]) == ["cache"]
        assert await names(label=["tier"]) == ["data"]
        assert await names(name=["ac"]) == ["cache"]
        assert await names(driver=["other"]) == []
        assert (await engine.ask("GET", f"/volumes?{query(size=['1'])}"))[0] == 400


async def test_disk_usage_shows_sizes_in_the_old_and_the_new_format(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        _, created = await engine.ask("POST", "/volumes/create", {"Name": "data"})
        (Path(created["Mountpoint"]) / "file").write_bytes(bytes(700))
        _, old = await engine.ask("GET", "/v1.44/system/df")
        assert set(old) == {"LayersSize", "Images", "Containers", "Volumes", "BuildCache"}
        assert old["Volumes"][0]["UsageData"] == {"RefCount": 0, "Size": 700}
        _, new = await engine.ask("GET", "/v1.53/system/df?type=volume&verbose=1")
        assert set(new) == {"VolumeUsage"}
        assert (new["VolumeUsage"]["TotalSize"], new["VolumeUsage"]["Reclaimable"]) == (700, 700)
        assert new["VolumeUsage"]["Items"][0]["Name"] == "data"
        status, answer = await engine.ask("GET", "/system/df?type=socks")
        assert (status, answer["message"]) == (400, "unknown object type: socks")
