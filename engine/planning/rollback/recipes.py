"""Turns a container into the request that creates it again, and compares such recipes. Pure."""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter

import msgspec
from msgspec.structs import replace

from engine.aggregates.container.shared_namespaces import namespace_owners
from engine.aggregates.container.state import ContainerState, with_log_secrets, with_mount_secrets
from engine.aggregates.deployment import role_of
from engine.aggregates.network.network import NetworkSettings
from engine.aggregates.values.container.compose import COMPOSE, CONFIG_HASH_LABEL, SERVICE_LABEL, depends_on
from engine.aggregates.values.container.config import ContainerConfig, HostConfig, Mount, NetworkingConfig
from engine.aggregates.values.container.copies import Copy
from engine.aggregates.values.container.links import parse_link
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.ids import ContainerID, ImageID, VolumeName, short
from engine.gocompat import regexp
from engine.planning.container.create import Request

_GENERATED_NAME = regexp.compile(r"[0-9a-f]{64}")
"""That of an anonymous volume. Compose passes it to the next container like any other name."""


class Recipe(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A container with its secrets in the clear. It enters the log only encrypted.

    Attributes:
        request: Refers to other containers by the ids that they had.
        networks: Those of its networks that a user has created on this host.
        volumes: The named ones.
        anonymous_volumes: By their destination.
        copies: What was copied into it before its first start. None stands for files that were too large.
    """

    container_id: ContainerID
    name: str
    image_id: ImageID
    request: Request
    networks: tuple[NetworkSettings, ...] = ()
    volumes: tuple[VolumeName, ...] = ()
    anonymous_volumes: Mapping[str, VolumeName] = {}
    copies: tuple[Copy | None, ...] = ()

    @property
    def labels(self) -> Mapping[str, str]:
        return self.request.config.labels or {}

    @property
    def role(self) -> str:
        return role_of(self.name, self.labels)

    @property
    def mounted_images(self) -> list[str]:
        """The names of the images that it mounts."""
        return [mount.source for mount in self.request.host.mounts or () if mount.type == "image"]

    @property
    def referenced(self) -> set[str]:
        """The containers whose namespaces or volumes it uses, by id or name."""
        host = self.request.host
        return {*namespace_owners(host).values(), *(source.partition(":")[0] for source in host.volumes_from or ())}

    @property
    def linked(self) -> set[str]:
        """The containers of its legacy links, which apply only to the default network."""
        host = self.request.host
        return set() if host.on_user_network else {parse_link(text)[0] for text in host.links or ()}


def recipe_of(
    state: ContainerState,
    find_network: Callable[[str], NetworkSettings | None],
    decrypt: Callable[[EncryptedValue], bytes],
) -> Recipe:
    """Return the recipe of a container. `find_network` returns a user's network by its name."""
    state = with_mount_secrets(with_log_secrets(state, decrypt), decrypt)
    config, host = state.config, state.host
    shares_network = host.network_mode.startswith("container:")
    has_own_hostname = config.hostname != short(state.container_id) and not shares_network and host.uts_mode != "host"
    config = replace(
        config,
        env=msgspec.json.decode(decrypt(state.env), type=tuple[str, ...]) if state.env else None,
        entrypoint=config.entrypoint or ("",),  # None would mean the image's.
        hostname=config.hostname if has_own_hostname else "",
        exposed_ports=None if shares_network else config.exposed_ports,
    )
    endpoints = {attachment.name: attachment.opened(decrypt).config for attachment in state.networks}
    networks = (settings.opened(decrypt) for settings in map(find_network, endpoints) if settings is not None)
    volumes = [point for point in state.mounts if point.type == "volume"]
    return Recipe(
        container_id=state.container_id,
        name=state.name,
        image_id=state.image_id,
        request=Request(config=config, host=host, networking=NetworkingConfig(endpoints_config=endpoints or None)),
        networks=tuple(networks),
        volumes=tuple(VolumeName(point.name) for point in volumes if not point.anonymous),
        anonymous_volumes={point.destination: VolumeName(point.name) for point in volumes if point.anonymous},
        copies=tuple(msgspec.msgpack.decode(decrypt(copy), type=Copy) if copy else None for copy in state.copies),
    )


def request_for(recipe: Recipe, names: Mapping[str, str], has_volume: Callable[[str], bool]) -> Request:
    """Return the request that creates a container again, with those of its anonymous volumes that still exist.

    Args:
        recipe: The container.
        names: The names of the containers that it may refer to, by their former ids.
        has_volume: Returns whether a volume exists.
    """

    def renamed(mode: str) -> str:
        kind, _, reference = mode.partition(":")
        return f"container:{names.get(reference, reference)}" if kind == "container" else mode

    host = recipe.request.host
    sources = (source.partition(":") for source in host.volumes_from or ())
    reused = {path: name for path, name in recipe.anonymous_volumes.items() if has_volume(name)}
    mounts = {posixpath.normpath(mount.target): mount for mount in host.mounts or ()}
    for path, name in reused.items():
        mounts[path] = replace(mounts.get(path, Mount(type="volume", target=path)), source=name)
    host = replace(
        host,
        network_mode=renamed(host.network_mode),
        pid_mode=renamed(host.pid_mode),
        ipc_mode=renamed(host.ipc_mode),
        volumes_from=tuple(names.get(source, source) + colon + mode for source, colon, mode in sources) or None,
        binds=tuple(bind for bind in host.binds or () if posixpath.normpath(bind) not in reused) or None,
        mounts=tuple(mounts.values()) or None,
    )
    return replace(recipe.request, host=host)


def differences(old: Recipe, new: Recipe) -> list[str]:
    """Return what differs between two containers of one role, in words without secrets; nothing if they are equal."""
    found = []
    if old.image_id != new.image_id:
        found.append(f"image ({_image(old)} -> {_image(new)})")
    config_hash = old.labels.get(CONFIG_HASH_LABEL)
    is_same_service = config_hash is not None and config_hash == new.labels.get(CONFIG_HASH_LABEL)
    if is_same_service:
        return [*found, *_renamed_resources(old, new)]
    changed = set(old.request.config.env or ()) ^ set(new.request.config.env or ())
    if variables := sorted({variable.partition("=")[0] for variable in changed}):
        found.append(f"environment ({', '.join(variables)})")
    found += [name for (name, before), (_, after) in zip(_aspects(old), _aspects(new), strict=True) if before != after]
    if not found and (config_hash is not None or _settings(old) != _settings(new)):
        found.append("configuration")
    return found


def _renamed_resources(old: Recipe, new: Recipe) -> Iterator[str]:
    """Yield what Compose's hash of a service does not cover: the actual names of its networks and volumes.

    A network that only `old` has does not count, because a client may connect `new` to it after the creation.
    """
    if set(new.request.networking.endpoints_config or ()) - set(old.request.networking.endpoints_config or ()):
        yield "networks"
    if not all(map(_GENERATED_NAME.fullmatch, set(old.volumes) ^ set(new.volumes))):
        yield "volumes"


def _image(recipe: Recipe) -> str:
    return f"{recipe.request.config.image} {short(recipe.image_id.removeprefix('sha256:'))}"


def _aspects(recipe: Recipe) -> Iterator[tuple[str, object]]:
    config, host = recipe.request.config, recipe.request.host
    yield "command", (config.entrypoint, config.cmd)
    yield "ports", host.port_bindings or {}
    yield "networks", set(recipe.request.networking.endpoints_config or ())
    options = (host.security_opt, host.cap_add, host.cap_drop)
    yield "security options", (host.privileged, host.userns_mode, *(set(values or ()) for values in options))
    yield "labels", {key: value for key, value in recipe.labels.items() if not key.startswith(COMPOSE)}


def _settings(recipe: Recipe) -> tuple[ContainerConfig, HostConfig, NetworkingConfig]:
    """Return the request without what differs between two runs of the same command."""
    request = recipe.request
    host = request.host
    host = replace(host, console_size=None, binds=tuple(sorted(host.binds or ())), mounts=host.mounts or None)
    return replace(request.config, env=None, image=""), host, request.networking


def changes(old: Iterable[Recipe], new: Iterable[Recipe]) -> list[str]:
    """Return a line for each container that differs between two deployments."""
    before, after = ({recipe.role: recipe for recipe in recipes} for recipes in (old, new))
    lines = [f"{recipe.name}: removed" for role, recipe in before.items() if role not in after]
    for role, recipe in after.items():
        if found := (differences(before[role], recipe) if role in before else ["added"]):
            lines.append(f"{recipe.name}: {', '.join(found)}")
    return sorted(lines)


def needed_by(recipe: Recipe, others: Iterable[Recipe]) -> list[Recipe]:
    """Return those of the others on which a container depends directly."""
    services, referenced = depends_on(recipe.labels), recipe.referenced
    return [
        other
        for other in others
        if other.labels.get(SERVICE_LABEL) in services or {other.container_id, other.name} & referenced
    ]


def in_dependency_order(recipes: Sequence[Recipe]) -> list[list[Recipe]]:
    """Return groups of containers, each after the groups that it depends on. With a cycle there is one group."""
    by_name = {recipe.name: recipe for recipe in recipes}
    sorter: TopologicalSorter[str] = TopologicalSorter()
    for recipe in recipes:
        sorter.add(recipe.name, *(other.name for other in needed_by(recipe, recipes)))
    try:
        sorter.prepare()
    except CycleError:
        return [list(recipes)]
    groups = []
    while names := sorted(sorter.get_ready()):
        groups.append([by_name[name] for name in names])
        sorter.done(*names)
    return groups
