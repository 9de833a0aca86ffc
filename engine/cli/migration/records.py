"""Converts dockerd's records into objects to import, and into requests for `/imports`. Pure.

Source: moby daemon/container/container.go, daemon/volume/mounts/mounts.go, daemon/libnetwork/network.go.
"""

import json
import posixpath
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from engine.aggregates.kept import ObjectKind
from engine.aggregates.system.imports import ObjectRef
from engine.aggregates.values.labels import PREFIX
from engine.cli.migration.docker_root import Document
from engine.lib.times import parse_timestamp

BUILT_IN_NETWORKS = ("bridge", "host", "none", "docker_gwbridge", "ingress")
_ID_KEYS = {ObjectKind.CONTAINER: "ID", ObjectKind.IMAGE: "Id", ObjectKind.NETWORK: "id", ObjectKind.VOLUME: "Name"}
_NAMESPACE_MODES = ("NetworkMode", "PidMode", "IpcMode")
_ENDPOINT_KEYS = ("IPAMConfig", "Aliases", "Links", "DriverOpts", "GwPriority")
_POOL_KEYS = {
    "Subnet": "PreferredPool",
    "IPRange": "SubPool",
    "Gateway": "Gateway",
    "AuxiliaryAddresses": "AuxAddresses",
}


class DockerObject(NamedTuple):
    """An image, volume, network or container.

    Attributes:
        record: What dockerd has stored. For an image `Id`, `Tags`, `Digests`, those of them that
            were `Requested`, and `Parent`.
        needs: The objects without which it cannot be imported.
    """

    kind: ObjectKind
    name: str
    record: Document
    needs: tuple[ObjectRef, ...] = ()

    @property
    def ref(self) -> ObjectRef:
        return ObjectRef(self.kind, self.name)

    @property
    def refs(self) -> list[ObjectRef]:
        """All its names. Only an image has several."""
        names = [*self.record["Tags"], self.id] if self.kind is ObjectKind.IMAGE else [self.name]
        return [ObjectRef(self.kind, name) for name in names]

    @property
    def id(self) -> str:
        """What identifies it in Docker. For a volume, that is its name."""
        return str(self.record[_ID_KEYS[self.kind]])

    @property
    def volume_plugin(self) -> str:
        """The plugin that has the files of this volume; "" for any other object."""
        driver = self.record.get("Driver") if self.kind is ObjectKind.VOLUME else None
        return str(driver) if driver and driver != "local" else ""

    @property
    def is_plain_volume(self) -> bool:
        """Whether it is a volume whose files are in its folder `_data`."""
        has_device = "device" in (self.record.get("Options") or {})
        return self.kind is ObjectKind.VOLUME and not self.volume_plugin and not has_device


def objects_of(root: Document, driver: str = "") -> list[DockerObject]:
    """Return the objects of `describe_root`, each after those that it needs. See `DockerRoot` for `driver`."""
    root = {**root, "containers": list(_with_unique_names(root["containers"], driver))}
    requested = set(root.get("requested_digests", ()))
    images = {image.record["Id"]: image for image in _images(root["images"], root["parents"], requested)}
    volumes = [DockerObject(ObjectKind.VOLUME, record["Name"], record) for record in root["volumes"]]
    networks = [DockerObject(ObjectKind.NETWORK, network["name"], network) for network in root["networks"]]
    names = {network["id"]: network["name"] for network in root["networks"]}
    names |= {container["ID"]: container.get("Name", "")[1:] or container["ID"] for container in root["containers"]}
    containers = [
        DockerObject(ObjectKind.CONTAINER, names[container["ID"]], container)
        if "Error" in container
        else _container(container, names, images)
        for container in sorted(root["containers"], key=lambda container: time_ns(container.get("Created")))
    ]
    networks = [network for network in networks if network.name not in BUILT_IN_NETWORKS]
    return [*images.values(), *volumes, *networks, *_needed_first(containers)]


def _needed_first(containers: list[DockerObject]) -> Iterator[DockerObject]:
    """Yield each container after those that it needs. They may be younger, such as a link's replaced target."""
    pending = {docker_object.ref: docker_object for docker_object in containers}

    def with_needs(ref: ObjectRef) -> Iterator[DockerObject]:
        if container := pending.pop(ref, None):
            for other in container.needs:
                yield from with_needs(other)
            yield container

    for docker_object in containers:
        yield from with_needs(docker_object.ref)


def _with_unique_names(containers: list[Document], driver: str) -> Iterator[Document]:
    """Yield the records. One loses its name and gets an `Error` if the name may be that of another.

    dockerd hides the containers of its former store, and gives their names to new ones.
    """
    by_name: dict[str, list[Document]] = {}
    for container in containers:
        by_name.setdefault(container.get("Name") or container["ID"], []).append(container)
    for name, namesakes in by_name.items():
        usable = [
            candidate for candidate in namesakes if "Error" not in candidate and driver in ("", candidate["Driver"])
        ]
        for container in namesakes:
            if len(namesakes) == 1 or usable == [container]:
                yield container
                continue
            reason = (
                f"Docker's data root has several containers named {name[1:]}, as after a change of the image store, "
                f"and this one has the driver {container['Driver']}. Move the folders of those that Docker does "
                "not list out of `containers`"
            )
            yield {"Error": reason, **container, "Name": ""}


def _images(names: Mapping[str, list[str]], parents: Mapping[str, str], requested: set[str]) -> Iterator[DockerObject]:
    """Yield parents first. Only a parent without a name is kept as such, because `docker images` then hides it."""
    ancestors: dict[str, list[str]] = {image_id: [] for image_id in names}
    for image_id, found in ancestors.items():
        while (parent := parents.get(found[-1] if found else image_id)) and parent not in found:
            found.append(parent)
    for image_id in sorted(names, key=lambda image_id: len(ancestors[image_id])):
        tags = sorted(name for name in names[image_id] if "@" not in name)
        nearest = next((ancestor for ancestor in ancestors[image_id] if ancestor in names), "")
        record = {"Id": image_id, "Tags": tags, "Digests": sorted({*names[image_id]} - {*tags})}
        record["Requested"] = sorted(requested.intersection(names[image_id]))
        record["Parent"] = "" if names.get(nearest) else nearest
        yield DockerObject(ObjectKind.IMAGE, min(tags, default=image_id), record)


def _container(record: Document, names: Mapping[str, str], images: Mapping[str, DockerObject]) -> DockerObject:
    """Return a container whose record refers to other containers by name, because the import changes their ids."""
    host = dict(record["HostConfig"])
    shared = {key: host[key].partition(":")[2] for key in _NAMESPACE_MODES if "container:" in (host.get(key) or "")}
    host |= {key: f"container:{names.get(other, other)}" for key, other in shared.items()}
    others = [names.get(other, other) for other in shared.values()]
    if host["NetworkMode"] in ("", "default", "bridge"):  # dockerd forgets a link when its target is removed.
        links = (link.removeprefix("/").partition(":") for link in host.get("Links") or ())
        targets = {f"{names.get(name, name)}:{alias or name}": names.get(name, name) for name, _, alias in links}
        host |= {"NetworkMode": "bridge", "Links": [link for link in targets if targets[link] in names.values()]}
        others += [targets[link] for link in host["Links"]]
    endpoints = {
        names.get(name, name): endpoint for name, endpoint in (record["NetworkSettings"].get("Networks") or {}).items()
    }
    needs = [
        *([images[record["Image"]].ref] if record["Image"] in images and "LowerDirs" not in record else ()),
        *(ObjectRef.volume(mount["name"]) for mount in _mounts(record) if mount["type"] == "volume"),
        *map(ObjectRef.network, endpoints),
        *map(ObjectRef.container, others),
    ]
    main_network = names.get(host["NetworkMode"], host["NetworkMode"])
    record = {**record, "HostConfig": host, "Endpoints": endpoints, "MainNetwork": main_network}
    return DockerObject(ObjectKind.CONTAINER, names[record["ID"]], record, tuple(needs))


def inherited_instructions(record: Document, image: Document) -> list[str]:
    """Return the labels `ishmael.*` that dockerd has copied from a container's image, and no operator has set."""
    of_image = (image["Config"].get("Labels") or {}).items()
    return [
        name
        for name, value in (record["Config"].get("Labels") or {}).items()
        if name.startswith(PREFIX) and (name, value) in of_image
    ]


def may_ask_for_former_id(record: Document) -> bool:
    """Return whether a container has the engine's socket, and its id in Docker as its hostname."""
    has_socket = any(mount.get("source", "").endswith("/docker.sock") for mount in _mounts(record))
    return has_socket and bool(record["Config"]["Hostname"] == record["ID"][:12])


def container_body(
    record: Document, image: Document, network_ids: Mapping[str, str], addresses: Mapping[str, list[str]]
) -> Document:
    """Return the body for `POST /imports/container`.

    Args:
        record: The container's record, from `objects_of`.
        image: The imported image, as `docker inspect` shows it.
        network_ids: The ids of the engine's networks by name.
        addresses: The addresses that the container had while it ran, by the name of the network.
    """
    config: Document = record["Config"] | _edited_command(record)
    state = record["State"]
    dropped = inherited_instructions(record, image)
    config["Labels"] = {name: value for name, value in (config.get("Labels") or {}).items() if name not in dropped}
    fixed_macs = {record["MainNetwork"]: config.pop("MacAddress", "")}  # before Docker 25
    endpoints = {
        name: {key: endpoint.get(key) for key in _ENDPOINT_KEYS}
        | {"MacAddress": endpoint.get("DesiredMacAddress", fixed_macs.get(name))}
        for name, endpoint in record["Endpoints"].items()
    }
    ids = {
        name: endpoint["NetworkID"] and network_ids.get(name, endpoint["NetworkID"])
        for name, endpoint in record["Endpoints"].items()
    }
    earlier = {
        "started_at": time_ns(state["StartedAt"]),
        "finished_at": time_ns(state["FinishedAt"]),
        "exit_code": state["ExitCode"],
        "oom_killed": state["OOMKilled"],
        "error": state["Error"],
        "restart_count": record["RestartCount"],
        "manually_stopped": record["HasBeenManuallyStopped"],
        "addresses": [(ids[name], address) for name in ids for address in addresses.get(name, ())],
    }
    origin = {"image": image["Id"], "created_at": time_ns(record["Created"]), "earlier": earlier, "networks": ids}
    return config | {
        "HostConfig": record["HostConfig"],
        "NetworkingConfig": {"EndpointsConfig": endpoints},
        "Origin": {**origin, "mounts": list(_mounts(record))},
    }


def _edited_command(record: Document) -> Document:
    """Return `Entrypoint` and `Cmd` if they are not what dockerd runs. It reads them only to create a container."""
    command = [record["Path"], *(record["Args"] or ())]
    entrypoint = record["Config"].get("Entrypoint") or []
    if command == [*entrypoint, *(record["Config"].get("Cmd") or ())]:
        return {}
    if command[: len(entrypoint)] != entrypoint:
        entrypoint = command[:1]
    return {"Entrypoint": entrypoint, "Cmd": command[len(entrypoint) :]}


def by_absolute_path(mounts: Mapping[str, Document]) -> dict[str, Document]:
    """Return the mounts that a container sees. dockerd records `VOLUME data` as it is, and covers it with `/data`."""
    relative_first = sorted(mounts, key=posixpath.isabs)
    return {posixpath.normpath(posixpath.join("/", path)): mounts[path] for path in relative_first}


def local_volumes(record: Document) -> list[str]:
    """Return the names of a container's volumes, without those of plugins."""
    return [mount["name"] for mount in _mounts(record) if mount.get("driver") == "local"]


def _mounts(record: Document) -> Iterator[Document]:
    """Yield a container's mounts with the fields of `MountPoint`."""
    points = {point.get("Destination") or path: point for path, point in (record.get("MountPoints") or {}).items()}
    for destination, point in by_absolute_path(points).items():
        spec = point.get("Spec") or {}
        # For `Binds: ["/data"]`, some versions record only the path of the anonymous volume.
        kind = point.get("Type") or spec.get("Type") or "volume"
        mount = {"type": kind, "destination": destination, "rw": point["RW"], "mode": point.get("Relabel", "")}
        if kind == "volume":
            name = point["Name"] or posixpath.basename(posixpath.dirname(point["Source"]))
            subpath = (spec.get("VolumeOptions") or {}).get("Subpath", "")
            driver = point["Driver"] or "local"
            yield mount | {"name": name, "driver": driver, "anonymous": not spec.get("Source"), "subpath": subpath}
        elif kind != "tmpfs":
            source = point["Source"] if kind == "bind" else spec["Source"]
            creates = not point.get("SkipMountpointCreation")
            yield mount | {"source": source, "propagation": point.get("Propagation", ""), "create_source": creates}


def changed_settings(body: Document, created: Document) -> Iterator[str]:
    """Yield the settings, such as `HostConfig.Memory`, in which a container differs from the request for it."""
    for part, requested in (("Config", body), ("HostConfig", body["HostConfig"])):
        for key, value in created[part].items():
            is_reference = key == "Links" or (key in _NAMESPACE_MODES and value.startswith("container:"))
            # Both engines add their default ulimits only in `docker inspect`.
            has_own_limits = key == "Ulimits" and all(item in (value or ()) for item in requested.get(key) or ())
            if is_reference or has_own_limits:
                continue
            if key in requested and _significant(value) != _significant(requested[key]):
                yield f"{part}.{key}"


def _significant(value: Any) -> Any:
    """Return a JSON value without empty parts, or None. The restart policy `no` is the same as none."""
    if isinstance(value, dict):
        return {key: inner for key, member in value.items() if (inner := _significant(member))} or None
    if isinstance(value, list):
        return [inner for member in value if (inner := _significant(member))] or None
    return None if value == "no" else value or None


def network_body(record: Document) -> Document:
    """Return the body for `POST /imports/network`, with the subnets and gateways that Docker has chosen."""
    pools = []
    is_automatic = True
    for family in ("ipamV4", "ipamV6"):
        requested = [
            {new: pool.get(old) for new, old in _POOL_KEYS.items()} for pool in _inner(record, f"{family}Config")
        ]
        is_automatic &= not any(pool["Subnet"] for pool in requested)
        for index, info in enumerate(_inner(record, f"{family}Info") if record["ipamType"] != "null" else ()):
            chosen = json.loads(info["IPAMData"])
            requested += [{}] * (index + 1 - len(requested))
            requested[index] |= {"Subnet": chosen["Pool"], "Gateway": chosen.get("Gateway", "").partition("/")[0]}
        pools += [pool for pool in requested if pool["Subnet"]]
    origin = {
        "network_id": record["id"],
        "created_at": time_ns(record["created"]),
        "has_automatic_subnets": is_automatic,
    }
    body = {"Name": record["name"], "Driver": record["networkType"], "Origin": origin}
    body |= {"Internal": record.get("internal"), "Attachable": record.get("attachable")}
    if record.get("configFrom"):
        return body | {"ConfigFrom": {"Network": record["configFrom"]}}
    return body | {
        "Labels": record.get("labels"),
        "ConfigOnly": record.get("configOnly"),
        "EnableIPv4": record.get("enableIPv4"),
        "EnableIPv6": record.get("enableIPv6"),
        "Options": (record.get("generic") or {}).get("com.docker.network.generic"),
        "IPAM": {"Driver": record["ipamType"], "Options": record.get("ipamOptions"), "Config": pools},
    }


def _inner(record: Document, key: str) -> list[Document]:
    return list(json.loads(record.get(key) or "[]"))


def time_ns(text: str | None) -> int:
    """Convert a time of Go, whose zero is in the year 1."""
    return 0 if not text or text.startswith("0001") else parse_timestamp(text, None)
