"""Decides about the objects that both engines have: which are the same, and which of Ishmael's may be removed."""

import os
from collections.abc import Collection
from pathlib import Path

import httpx

from engine.aggregates.kept import ObjectKind
from engine.aggregates.system.imports import ObjectRef
from engine.aggregates.system.names import IMPORT_PREFIX
from engine.aggregates.values.container.compose import project_of
from engine.cli.migration import containers, trees, units, volumes
from engine.cli.migration.client import inspect, read_status, say, texts, users_of
from engine.cli.migration.docker_root import Document
from engine.cli.migration.source import DockerObjects
from engine.config.daemon import ConfigError, DaemonConfig
from engine.drivers.linux.sandbox.launcher import Launcher
from engine.drivers.linux.storage.disks import mounts_in
from engine.drivers.plugins.discovery import discover
from engine.lib import shell
from engine.lib.files import is_link

_DOCKER = t"docker -H unix://{units.SOCKET_BESIDE_DOCKER}"
"""Advice names its engine, because the same command in Docker would remove the original."""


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
        ConfigError: Another object has a name that the import needs, or belongs to one of Docker's Compose projects.
    """
    taken = {}
    for docker_object in source.objects:
        same_image = (
            await inspect(ishmael, ObjectRef.image(docker_object.id)) if docker_object.kind is ObjectKind.IMAGE else {}
        )
        for ref in docker_object.refs:
            own = await inspect(ishmael, ref)
            is_in_same_plugin = bool(docker_object.volume_plugin) and own.get("Driver") == docker_object.volume_plugin
            if own and own != same_image and not is_in_same_plugin:
                taken[ref] = own
    records = (found.record for found in source.objects if found.kind is ObjectKind.CONTAINER)
    projects = set(map(_project_of, records)) - {""}
    if projects:
        present = (await containers.inspect_all(ishmael)).items()
        taken |= {ObjectRef.container(name): own for name, own in present if _project_of(own) in projects}
    if not taken:
        return set()
    unused = (await read_status(ishmael)).added - await used_since(source.launcher, ishmael, data_root)
    if blocking := [ref for ref, own in taken.items() if ref not in unused or not _is_replaceable(ref, own)]:
        for ref in blocking:
            if ref.kind is ObjectKind.VOLUME:
                users = await users_of(ishmael, ref.name)
                say(f"{ref}: {_volume_advice(taken[ref], users, unused.intersection(taken))}")
            elif ref.kind is ObjectKind.CONTAINER and (project := _project_of(taken[ref])) in projects:
                say(f"{ref}: {_project_advice(ref.name, project)}")
            else:
                say(f"{ref}: {_advice(ref)}")
        raise ConfigError(
            f"Ishmael already has {', '.join(texts(blocking))}, so Docker's would not be imported. Free each name as "
            "described above"
        )
    # An unused volume has only unused copies of containers. Docker may have removed their originals since.
    holders = [await users_of(ishmael, ref.name) for ref in taken if ref.kind is ObjectKind.VOLUME]
    return set(taken).union(*map(unused.intersection, holders))


def _project_of(container: Document) -> str:
    return project_of((container.get("Config") or {}).get("Labels"))


def _project_advice(name: str, project: str) -> str:
    """Say how to get rid of a service's container. A new name is not enough, because Compose goes by labels."""
    return shell.message(
        t"Compose would take it for part of Docker's project {project}, and could keep it instead of Docker's. "
        t"Save its own files and logs, and run `{_DOCKER} rm -f {name}`. Its volumes stay"
    )


def _is_replaceable(ref: ObjectRef, own: Document) -> bool:
    """Return False for a plugin's volume, and for a link or a mount, whose replacement would be on another disk."""
    if ref.kind is not ObjectKind.VOLUME:
        return True
    data = Path(own["Mountpoint"])
    return own["Driver"] == "local" and not any(map(trees.is_elsewhere, (data, data.parent)))


def _advice(ref: ObjectRef) -> str:
    """Say how to free the name of a container, an image or a network without losing anything."""
    name = ref.name
    if ref.kind is ObjectKind.CONTAINER:
        return shell.message(t"rename it with `{_DOCKER} rename {name} {_other_name(name)}`")
    if ref.kind is ObjectKind.IMAGE:
        return shell.message(t"rename it with `{_DOCKER} tag {name} {_other_name(name)} && {_DOCKER} rmi {name}`")
    return shell.message(t"move its containers to another network, and run `{_DOCKER} network rm {name}`")


def _volume_advice(volume: Document, users: Collection[ObjectRef], replaceable: Collection[ObjectRef]) -> str:
    """Say how to free a volume's name without losing anything. `replaceable` are unused copies of Docker's objects."""
    name = volume["Name"]
    data = Path(volume["Mountpoint"])
    if volume["Driver"] != "local":
        return (
            f"it belongs to the plugin {volume['Driver']}. Do not remove it, because the plugin would delete its data. "
            "Move the files of Docker's volume into one with another name"
        )
    if others := texts(user for user in users if user not in replaceable):
        return (
            f"it cannot be renamed while {', '.join(others)} has it in Ishmael. Save each one's own files and logs, "
            "remove it there without -v, and run this command again"
        )
    removal = shell.joined(" && ", [*(t"{_DOCKER} rm -f {user.name}" for user in users), t"{_DOCKER} volume rm {name}"])
    if "device" in (volume["Options"] or {}):
        return shell.message(t"its files stay on their device if you run `{removal}`")
    if mounts := mounts_in(str(data.parent)):
        return f"unmount {mounts[-1]}, give that disk up as `ishmaeld doctor` says, and run this command again"
    if is_link(data) or is_link(data.parent):
        return shell.message(t"it is a link, and its files stay in {trees.real_path(data)} if you run `{removal}`")
    return shell.message(t"rename it with `{_DOCKER} volume create -o from={name} {_other_name(name)} && {removal}`")


def _other_name(name: str) -> str:
    return f"{name}-{os.urandom(3).hex()}"  # Earlier advice would have taken a fixed suffix.
