"""Finds what a migration would lose outside the import itself, which dry_run.py tries. Changes nothing."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import httpx

from engine.aggregates.system.imports import ObjectRef
from engine.aggregates.values.ids import ANONYMOUS_VOLUME
from engine.cli.migration import units
from engine.cli.migration.client import (
    get,
    parse_response,
)
from engine.cli.migration.containers import Containers, inspect_all, running, volume_mounts
from engine.cli.migration.copies import Places
from engine.cli.migration.docker_root import Document
from engine.cli.migration.source import DockerObjects
from engine.config.daemon import ConfigError


async def check_disks(ishmael: httpx.AsyncClient) -> None:
    """Raise ConfigError if Ishmael misses a disk. The folder below it would pass for the data."""
    for condition in (await ishmael.get("/health")).json()["Conditions"]:
        if condition["Kind"] in ("mount", "root"):
            raise ConfigError(f"{condition['Cause']}. Mount that disk first")


async def binds_into(client: httpx.AsyncClient, source: DockerObjects) -> list[str]:
    """Return a sentence for each container or volume that would go on using Docker's files, by whichever path."""
    volumes = (await get(client, "/volumes"))["Volumes"] or ()
    binds = [(ObjectRef.volume(each["Name"]), (each["Options"] or {}).get("device", "")) for each in volumes]
    for name, container in (await inspect_all(client)).items():
        binds += [(ObjectRef.container(name), each["Source"]) for each in container["Mounts"] if each["Type"] == "bind"]
    dockers = Places(source.folders)
    lines = []
    for ref, path in binds:
        try:
            if path.startswith("/") and Path(path) in dockers:
                lines.append(f"{ref} binds {path}, which is in Docker's data root and does not get the newer data")
        except OSError as error:
            lines.append(f"{ref} binds {path}, which cannot be examined: {error.strerror}")
    return lines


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
