"""Finds what a migration would lose outside the import itself, which dry_run.py tries. Changes nothing."""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path

import httpx
import trio

from engine.aggregates.values.ids import ANONYMOUS_VOLUME
from engine.cli.migration import units
from engine.cli.migration.containers import Containers, inspect_all, running, volume_mounts
from engine.cli.migration.docker_root import Document
from engine.cli.migration.importer import inspect, parse_response
from engine.config.daemon import ConfigError
from engine.lib.gocompat.units import human_size

DISK_USAGE_API = "1.44"
"""Later versions of the API have other fields in `/system/df`."""


async def check_room(docker: httpx.AsyncClient, data_root: Path) -> None:
    """Raise ConfigError if a copy of Docker's data does not fit into Ishmael's data root."""
    version = min(parse_response(await docker.get("/version"))["ApiVersion"], DISK_USAGE_API)
    usage = parse_response(await docker.get(f"/v{version}/system/df"))
    needed = 2 * usage["LayersSize"]  # unpacked, and as blobs
    needed += sum(each.get("SizeRw", 0) for each in usage["Containers"] or ())
    needed += sum(max(0, each["UsageData"]["Size"]) for each in usage["Volumes"] or ())
    _check_free(needed, data_root)


async def check_room_for_volumes(ishmael: httpx.AsyncClient, names: Collection[str], folder: Path) -> None:
    """Raise ConfigError if copies of these volumes of Ishmael do not fit into a folder."""
    volumes = parse_response(await ishmael.get(f"/v{DISK_USAGE_API}/system/df?type=volume"))["Volumes"] or ()
    _check_free(sum(max(0, each["UsageData"]["Size"]) for each in volumes if each["Name"] in names), folder)


def _check_free(needed_bytes: int, folder: Path) -> None:
    if needed_bytes > (free := shutil.disk_usage(folder).free):
        raise ConfigError(f"the copy needs {human_size(needed_bytes)}, and {folder} has {human_size(free)} free")


async def check_no_plugin_volumes(ishmael: httpx.AsyncClient, labels: Iterable[str]) -> None:
    """Raise ConfigError if one of Ishmael's objects that are in the way of the import is a volume of a plugin."""
    for label in labels:
        if label.startswith("volume ") and (driver := (await inspect(ishmael, label))["Driver"]) != "local":
            raise ConfigError(
                f"Ishmael has {label} through the plugin {driver}, and Docker has a volume of that name too. "
                "Do not remove it from either engine: they may be the same volume, and the plugin would delete its "
                "data. This command cannot migrate such a host"
            )


async def binds_into(client: httpx.AsyncClient, docker_root: Path) -> list[str]:
    """Return a sentence for each container or volume that would go on using files in Docker's data root."""
    volumes = parse_response(await client.get("/volumes"))["Volumes"] or ()
    sources = [(f"volume {each['Name']}", (each["Options"] or {}).get("device", "")) for each in volumes]
    for name, container in (await inspect_all(client)).items():
        sources += [(f"container {name}", each["Source"]) for each in container["Mounts"] if each["Type"] == "bind"]
    return [
        f"{label} binds {source}, which is in Docker's data root and does not get the newer data"
        for label, source in sources
        if source.startswith("/") and (await trio.Path(source).resolve()).is_relative_to(docker_root)
    ]


async def losses(client: httpx.AsyncClient, attached_units: Iterable[str]) -> list[str]:
    """Return what is lost if this engine's containers and these units are stopped, and the engine is turned off."""
    containers = await inspect_all(client)
    lines = [
        f"container {name} was started with --rm, so stopping it deletes it and its anonymous volumes"
        for name in deleted_by_stop(containers)
    ]
    for name in running(containers):
        host = containers[name]["HostConfig"]
        if containers[name]["State"].get("Paused"):
            lines.append(f"container {name} is paused, and runs afterwards")
        bindings = (each for bindings in (host.get("PortBindings") or {}).values() for each in bindings or ())
        if host.get("PublishAllPorts") or any(each["HostPort"] in ("", "0") for each in bindings):
            lines.append(f"container {name} has random ports of the host, and gets others as with any restart")
    lines += [
        f"{unit} must be stopped and started again, and its ExecStop may remove containers"
        for unit in attached_units
        if units.show(unit, "ExecStop")
    ]
    if parse_response(await client.get("/info"))["Swarm"]["LocalNodeState"] != "inactive":
        lines.append("this node drops out of its swarm, and its services do not move")
    return lines


def deleted_by_stop(containers: Containers) -> list[str]:
    return [name for name in running(containers) if containers[name]["HostConfig"]["AutoRemove"]]


def left_in_ishmael(containers: Containers, imported: Mapping[str, str]) -> Iterator[str]:
    """Yield the running containers that Docker cannot continue. `imported` has the images' ids by container name."""
    for name in running(containers):
        if name not in imported:
            yield f"container {name} does not exist in Docker, so it is only stopped"
        elif containers[name]["Image"] != imported[name]:
            yield f"container {name} has another image by now, and Docker starts the former one on the newer data"


def match_volumes(containers: Containers, imported: Mapping[str, Document]) -> tuple[dict[str, str], list[str]]:
    """Find the containers that have other volumes by now than those of the same name in Docker.

    Returns:
        Docker's anonymous volumes by the names of those that have replaced them one to one, and warnings of the rest.
    """
    users = {
        (old, new): name
        for name, container in containers.items()
        for path, new in volume_mounts(container).items()
        if (old := imported.get(name, {}).get(path))
    }
    uses = Counter(volume for pair in users for volume in pair)
    movable = {volume for volume, count in uses.items() if count == 1 and ANONYMOUS_VOLUME.fullmatch(volume)}
    targets = {new: old for old, new in users if old in movable and new in movable}
    return targets, [
        f"container {name} has volume {new} by now, and Docker starts it on volume {old}"
        for (old, new), name in users.items()
        if old != new and new not in targets
    ]
