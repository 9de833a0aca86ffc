"""Finds what a migration would lose outside the import itself, which dry_run.py tries. Changes nothing."""

import contextlib
import posixpath
import shutil
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import httpx
import msgspec

from engine.aggregates.kept import ObjectKind
from engine.aggregates.system.imports import ObjectRef
from engine.aggregates.values.container.config import DeviceRequest
from engine.aggregates.values.ids import ANONYMOUS_VOLUME
from engine.cli.migration import units
from engine.cli.migration.client import get, parse_response, texts
from engine.cli.migration.containers import Containers, inspect_all, running, volume_mounts
from engine.cli.migration.docker_root import Document
from engine.cli.migration.places import Mounts, Places
from engine.cli.migration.records import DockerObject
from engine.cli.migration.source import DockerObjects
from engine.cli.migration.trees import real_path
from engine.config.daemon import ConfigError, DaemonConfig
from engine.drivers.linux.host.devices import LinuxHostDevices
from engine.drivers.linux.runtime.plan import runtime_for_hooks
from engine.lib.errors import DriverError, Rejected
from engine.lib.files import exists
from engine.reactors.container.devices import ContainerDevices


async def check_disks(ishmael: httpx.AsyncClient) -> None:
    """Raise ConfigError if Ishmael misses a disk. The folder below it would pass for the data."""
    for condition in (await ishmael.get("/health")).json()["Conditions"]:
        if condition["Kind"] in ("mount", "root"):
            raise ConfigError(f"{condition['Cause']}. Mount that disk first")


async def binds_into(client: httpx.AsyncClient, source: DockerObjects) -> list[str]:
    """Return a sentence for each container or volume that would go on using Docker's files, by whichever path."""
    dockers = Places(source.folders)
    lines = []
    for ref, path in await _bound_paths(client):
        try:
            if path in dockers:
                lines.append(f"{ref} binds {path}, which is in Docker's data root and does not get the newer data")
        except OSError as error:
            lines.append(f"{ref} binds {path}, which cannot be examined: {error.strerror}")
    return lines


async def _bound_paths(client: httpx.AsyncClient) -> list[tuple[ObjectRef, Path]]:
    """Return the paths of the host in the binds of containers, and in the options of volumes, such as `lowerdir`."""
    found: list[tuple[ObjectRef, str]] = []
    for volume in (await get(client, "/volumes"))["Volumes"] or ():
        options = volume["Options"] or {}
        values = (option.partition("=")[2] for option in options.get("o", "").split(",") if "dir=" in option)
        paths = [options.get("device", ""), *(path for value in values for path in value.split(":"))]
        found += ((ObjectRef.volume(volume["Name"]), path) for path in paths)
    for name, container in (await inspect_all(client)).items():
        found += (
            (ObjectRef.container(name), mount["Source"]) for mount in container["Mounts"] if mount["Type"] == "bind"
        )
    return [(ref, Path(path)) for ref, path in found if path.startswith("/")]


async def shared_files(docker: httpx.AsyncClient, source: DockerObjects) -> list[str]:
    """Return a sentence for each other path to the files of volumes and logs. It will not lead to their copies."""
    mounts = Mounts()
    root = source.root.path
    volume_trees = source.volume_trees
    lines = [
        f"{inner} shares its files with {outer}, but each gets a copy of its own"
        for inner, outer in mounts.overlapping(volume_trees)
    ]
    folders = (root / "containers", root / "volumes", *volume_trees)
    paths = {path for folder in folders for path in mounts.paths_to(folder) | mounts.parts_of(folder)}
    named_already = paths | mounts.paths_to(root)
    bound = [(ref, real_path(path)) for ref, path in await _bound_paths(docker)]
    for path in sorted(path for path in paths if named_already.isdisjoint(path.parents)):
        line = f"{path} shows files of Docker, and does not get the newer data"
        if users := texts({ref for ref, above in bound if above in path.parents}):
            line += f"; {', '.join(users)} binds a folder above it"
        lines.append(line)
    return lines


async def other_devices(ishmael: httpx.AsyncClient, source: DockerObjects) -> list[str]:
    """Return a sentence for each local volume whose device is not the one that Docker has for that name."""
    dockers = {
        docker_object.name: docker_object.record
        for docker_object in source.objects
        if docker_object.kind is ObjectKind.VOLUME
    }
    return [
        f"volume {volume['Name']} does not exist with the same device in Docker: create it there with its options"
        for volume in (await get(ishmael, "/volumes"))["Volumes"] or ()
        if volume["Driver"] == "local" and _device(volume) != _device(dockers.get(volume["Name"], {}))
    ]


def _device(volume: Document) -> str | None:
    return (volume.get("Options") or {}).get("device")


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
        bindings = (binding for bindings in (host.get("PortBindings") or {}).values() for binding in bindings or ())
        if host.get("PublishAllPorts") or any(binding["HostPort"] in ("", "0") for binding in bindings):
            lines.append(f"container {name} has random ports of the host, and gets others as with any restart")
    for unit in attached_units:
        if units.show(unit, "ExecStop") or units.show(unit, "ExecStopPost"):
            lines.append(f"{unit} must be stopped and started again, and its ExecStop may remove containers")
        if units.show(unit, "Transient") == "yes":
            lines.append(f"{unit} must be stopped, and is transient: create it again afterwards")
    if parse_response(await client.get("/info"))["Swarm"]["LocalNodeState"] != "inactive":
        lines.append("this node drops out of its swarm, and its services do not move")
    return lines


def changed_by_start(containers: Containers) -> Iterator[str]:
    """Yield a sentence for each way in which one of Docker's containers would not start as it runs now."""
    for name in running(containers):
        container = containers[name]
        host = container["HostConfig"]
        paths = [mount["Source"] for mount in container["Mounts"] if mount["Type"] == "bind"]
        paths += (device["PathOnHost"] for device in host.get("Devices") or ())
        for path in paths:
            with contextlib.suppress(OSError):  # `binds_into` names what cannot be examined.
                if not exists(path):
                    yield f"container {name} uses {path}, which is gone, so it gets an empty folder or does not start"
        # Earlier versions of dockerd ignore the binding of a port that is not exposed.
        known = {*(container["Config"].get("ExposedPorts") or ()), *(container["NetworkSettings"].get("Ports") or ())}
        for port in sorted({*(host.get("PortBindings") or ())} - known):
            yield f"container {name} has a binding for the port {port}, which Docker ignores and Ishmael publishes"


async def unstartable(containers: Containers, config: DaemonConfig) -> list[str]:
    """Return a sentence for each container that would not start with its OCI runtime or its GPU.

    The import itself refuses a runtime that `config` lacks.
    """
    devices = ContainerDevices(LinuxHostDevices(), config.cdi_spec_dirs)
    lines = []
    for name, container in containers.items():
        try:
            reason = await _obstacle_to_start(container, config, devices)
        except (DriverError, Rejected) as error:
            reason = error.message
        if reason:
            lines.append(f"container {name} would not start: {reason}")
    return lines


async def _obstacle_to_start(container: Document, config: DaemonConfig, devices: ContainerDevices) -> str:
    host = container["HostConfig"]
    edits = await devices.edits(msgspec.convert(host.get("DeviceRequests") or (), tuple[DeviceRequest, ...]))
    if runtime := config.runtimes.get(host.get("Runtime", "")):
        if not shutil.which(runtime.path):
            return f"its runtime {host['Runtime']} needs the program {runtime.path}, which is not installed"
        needs_external_runtime = f"the runtime {host['Runtime']}"
    elif edits.hooks:
        runtime_for_hooks({})
        needs_external_runtime = "a GPU or another device whose hooks need runc"
    else:
        return ""
    feature = _native_only_feature(container, config)
    return feature and f"Ishmael cannot combine {feature} with {needs_external_runtime}"


def _native_only_feature(container: Document, config: DaemonConfig) -> str:
    """Like `plan.native_only_feature`, for those features that Docker has too."""
    host = container["HostConfig"]
    if config.userns_remap and host.get("UsernsMode") != "host":
        return "a user namespace"
    for mount in host.get("Mounts") or ():
        if mount["Type"] == "image" or (mount.get("VolumeOptions") or {}).get("Subpath"):
            return "a mount of a subpath or of an image"
    if any(mount.get("Propagation") in ("shared", "rshared") for mount in container["Mounts"]):
        return "a bind with shared propagation"
    return ""


def deleted_by_stop(containers: Containers) -> list[str]:
    return [name for name in running(containers) if containers[name]["HostConfig"]["AutoRemove"]]


def left_in_ishmael(containers: Containers, imported: Mapping[str, str]) -> Iterator[str]:
    """Yield the containers that Docker cannot continue. `imported` has the images' ids by container name."""
    for name, container in containers.items():
        if name in imported and container["Image"] != imported[name]:  # A restart policy starts a stopped one too.
            yield f"container {name} has another image by now, and Docker starts the former one on the newer data"
    for name in running(containers):
        if name not in imported:
            yield f"container {name} does not exist in Docker, so it is only stopped"
            for path, volume in volume_mounts(containers[name]).items():
                if ANONYMOUS_VOLUME.fullmatch(volume):
                    yield (
                        f"a new container in Docker would start with an empty {path}. To keep the data of {name}, "
                        f"mount the volume {volume} there; a Compose file must declare it as `external`"
                    )


def other_binds(containers: Containers, dockers: Iterable[DockerObject]) -> Iterator[str]:
    """Yield a sentence for each folder that a container mounts by now, and the one of its name in Docker does not."""
    for original in dockers:
        if original.kind is not ObjectKind.CONTAINER or original.name not in containers:
            continue
        points = original.record.get("MountPoints") or {}
        for mount in containers[original.name].get("Mounts") or ():
            former = points.get(mount["Destination"], {}).get("Source") or ""
            if mount["Type"] == "bind" and posixpath.normpath(mount["Source"]) != posixpath.normpath(former):
                yield f"container {original.name} binds {mount['Source']} by now, and Docker starts it without that"
        differing = _subpaths(containers[original.name]) ^ _subpaths(original.record)
        for path in sorted({path for path, _ in differing}):
            yield f"container {original.name} has another subpath at {path} by now, so Docker starts it on other data"


def _subpaths(container: Document) -> set[tuple[str, str]]:
    mounts = container.get("HostConfig", {}).get("Mounts") or ()
    subpaths = {mount["Target"]: (mount.get("VolumeOptions") or {}).get("Subpath") for mount in mounts}
    return {(path, subpath) for path, subpath in subpaths.items() if subpath}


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
    warnings = [
        f"container {name} has volume {new} by now, and Docker starts it on volume {old}"
        for (old, new), name in users.items()
        if old != new and new not in targets
    ]
    for name in sorted(containers.keys() & imported.keys()):
        paths = volume_mounts(containers[name]).keys() ^ imported[name].keys()
        warnings += (
            f"container {name} has a volume at {path} in only one of the engines, so Docker starts it on other data"
            for path in sorted(paths)
        )
    return targets, warnings
