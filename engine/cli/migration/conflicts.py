"""Decides about the objects that both engines have: which are the same, and which of Ishmael's may be removed."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

import httpx

from engine.aggregates.kept import ObjectKind
from engine.aggregates.system.imports import ObjectRef
from engine.aggregates.system.names import IMPORT_PREFIX
from engine.cli.migration import containers, trees, units, volumes
from engine.cli.migration.client import (
    inspect,
    read_status,
    say,
    texts,
)
from engine.cli.migration.docker_root import Document
from engine.cli.migration.source import DockerObjects
from engine.config.daemon import ConfigError, DaemonConfig
from engine.drivers.linux.sandbox.launcher import Launcher
from engine.drivers.plugins.discovery import discover


def shares_plugin(name: str, config: DaemonConfig) -> bool:
    """Return whether both engines reach a plugin through the same socket. Each runs managed plugins for itself."""
    dockers = discover(name, DaemonConfig().plugin_dirs)
    own = discover(name, config.plugin_dirs)
    return dockers is not None and own is not None and dockers[0] == own[0]


async def used_since(launcher: Launcher, ishmael: httpx.AsyncClient, data_root: Path) -> set[ObjectRef]:
    """Return the objects that may be more than a copy of Docker's by now, or that another container needs."""
    status = await read_status(ishmael)
    added = status.added
    # No client can use a volume whose import is incomplete.
    used = set(map(ObjectRef.volume, await volumes.changed(launcher, data_root, status))) - status.reserved
    for name, container in (await containers.inspect_all(ishmael)).items():
        ref = ObjectRef.container(name)
        was_started = status.was_started(container["Id"])
        if was_started:
            used |= {ref, *map(ObjectRef.network, containers.addresses(container))}
        if was_started or not (ref in added or name.startswith(IMPORT_PREFIX)):
            used.update(map(ObjectRef.volume, containers.volume_mounts(container).values()))
    return used


async def outdated(source: DockerObjects, ishmael: httpx.AsyncClient, data_root: Path) -> set[ObjectRef]:
    """Return what Ishmael still has of an earlier migration, and has not used since.

    Raises:
        ConfigError: Another object has a name that the import needs.
    """
    taken = {}
    for each in source.objects:
        same_image = await inspect(ishmael, ObjectRef.image(each.id)) if each.kind is ObjectKind.IMAGE else {}
        for ref in each.refs:
            own = await inspect(ishmael, ref)
            is_in_same_plugin = bool(each.volume_plugin) and own.get("Driver") == each.volume_plugin
            if own and own != same_image and not is_in_same_plugin:
                taken[ref] = own
    if not taken:
        return set()
    unused = (await read_status(ishmael)).added - await used_since(source.launcher, ishmael, data_root)
    if blocking := [ref for ref, own in taken.items() if ref not in unused or not _is_replaceable(ref, own)]:
        say(*(f"{ref}: {_advice(ref, taken[ref])}" for ref in blocking))
        raise ConfigError(
            f"Ishmael already has {', '.join(texts(blocking))}, so Docker's would not be imported. Free each name as "
            "described above"
        )
    return set(taken)


def _is_replaceable(ref: ObjectRef, own: Document) -> bool:
    """Return False for a plugin's volume, and for a link or a mount, whose replacement would be on another disk."""
    if ref.kind is not ObjectKind.VOLUME:
        return True
    data = Path(own["Mountpoint"])
    return own["Driver"] == "local" and not any(map(trees.is_elsewhere, (data, data.parent)))


def _advice(ref: ObjectRef, own: Document) -> str:
    """Say how to free a name without losing anything. Each command names its engine."""
    docker = f"docker -H unix://{units.SOCKET_BESIDE_DOCKER}"
    old = shlex.quote(ref.name)
    new = f"{old}-{os.urandom(3).hex()}"  # An earlier piece of advice may have used any fixed suffix.
    match ref.kind:
        case ObjectKind.CONTAINER:
            return f"rename it with `{docker} rename {old} {new}`"
        case ObjectKind.IMAGE:
            return f"rename it with `{docker} tag {old} {new} && {docker} rmi {old}`"
        case ObjectKind.NETWORK:
            return f"move its containers to another network, and run `{docker} network rm {old}`"
    if own["Driver"] != "local":
        return (
            f"it belongs to the plugin {own['Driver']}. Do not remove it, because the plugin would delete its data. "
            "Move the files of Docker's volume into one with another name"
        )
    removal = f"{docker} volume rm {old}"
    if "device" in (own["Options"] or {}):
        return f"its files stay on their device. When no container has it, run `{removal}`"
    return f"when no container has it, rename it with `{docker} volume create -o from={old} {new} && {removal}`"
