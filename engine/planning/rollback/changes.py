"""Describes for users how two deployments differ, and what a rollback leaves as it is. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import asdict, replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Activity, Member, Rollback
from engine.aggregates.values.container.compose import COMPOSE, CONFIG_HASH_LABEL, project_of
from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.container.security import MASKED_PATHS, masked_paths, readonly_paths
from engine.aggregates.values.encrypted import Decrypt
from engine.aggregates.values.ids import ANONYMOUS_VOLUME, short
from engine.aggregates.values.protection import KEEP_LABEL, is_protected
from engine.aggregates.values.volume.folders import Data, is_within
from engine.lib.errors import Rejected
from engine.lib.printable import abridged
from engine.planning.container.status import is_stopped
from engine.planning.rollback.members import deployed_state, version_of
from engine.planning.rollback.steps import Removals, changed_networks
from engine.planning.snapshot import has_own_files, no_snapshots_of, source_of
from engine.projections.views import Views

ADDED, REMOVED = "added", "removed"
_VARIABLES_MAX = 10
_NAME_LENGTH_MAX = 80


def changes(old: Iterable[Member], new: Iterable[Member], views: Views, decrypt: Decrypt) -> dict[str, str]:
    """Return, by name, `ADDED`, `REMOVED`, or what differs in a replaced container, in words without secrets."""
    before, after = ({member.role: member for member in members} for members in (old, new))
    found = {member.name: REMOVED for role, member in before.items() if role not in after}
    for role, member in after.items():
        if role not in before:
            found[member.name] = ADDED
        elif before[role].container_id != member.container_id:
            first, second = (deployed_state(each, views) for each in (before[role], member))
            found[member.name] = (first and second and _differences(first, second, decrypt)) or "another container"
    return dict(sorted(found.items()))


def is_changed(old: ContainerState, new: ContainerState, decrypt: Decrypt) -> bool:
    """Return whether two containers differ in their image or settings, and not only by having been created anew."""
    return bool(_differences(old, new, decrypt))


def _differences(old: ContainerState, new: ContainerState, decrypt: Decrypt) -> str:
    found = []
    if old.image_id != new.image_id:
        found.append(f"image ({old.config.image} {_image(old)} -> {new.config.image} {_image(new)})")
    before, after = (set(msgspec.json.decode((each.env and decrypt(each.env)) or b"[]")) for each in (old, new))
    if variables := sorted({variable.partition("=")[0] for variable in before ^ after}):
        names = [f"{name[:_NAME_LENGTH_MAX]}..." if len(name) > _NAME_LENGTH_MAX else name for name in variables]
        found.append(f"environment ({abridged(names, _VARIABLES_MAX)})")
    found += [name for (name, first), (_, second) in zip(_aspects(old), _aspects(new), strict=True) if first != second]
    if not found and (_other_settings(old) != _other_settings(new) or _hashes_differ(old, new)):
        return "configuration"
    return ", ".join(found)


def _hashes_differ(old: ContainerState, new: ContainerState) -> bool:
    """Return whether settings differ that only Compose knows, such as hooks. Its hash also covers the image's name."""
    return old.config.image == new.config.image and version_of(old) != version_of(new)


def _other_settings(state: ContainerState) -> object:
    """Return the settings that `_aspects` lacks, without ids, generated names, and the order of lists."""
    config = replace(state.config, hostname="", image="", labels=None, volumes=None)
    host = asdict(replace(_as_inspected(state.host), binds=None, mounts=None, volumes_from=None, console_size=None))
    host["network_mode"] = "" if state.host.on_user_network else state.host.network_mode
    host |= {key: value.partition(":")[0] for key, value in host.items() if key.endswith("_mode")}
    host |= {key: sorted(map(repr, value)) for key, value in host.items() if isinstance(value, tuple)}
    mounts = {(point.destination, point.subpath, point.image_id, point.options) for point in state.mounts}
    return config, {key: value for key, value in host.items() if value}, mounts


def _as_inspected(host: HostConfig) -> HostConfig:
    """Return settings that are equal for a container and for a copy that a client has made from its inspection.

    Of the masked paths only the standard ones count, because an inspection adds some that depend on the machine.
    """
    return replace(
        host,
        runtime=host.runtime or "runc",
        links=None if host.on_user_network else host.links,
        masked_paths=tuple(path for path in masked_paths(host) if path in MASKED_PATHS),
        readonly_paths=readonly_paths(host),
    )


def _image(state: ContainerState) -> str:
    return short(state.image_id.removeprefix("sha256:"))


def _config_hash(state: ContainerState) -> str:
    return (state.config.labels or {}).get(CONFIG_HASH_LABEL, "")


def _aspects(state: ContainerState) -> Iterator[tuple[str, object]]:
    config = state.config
    host = state.host
    yield "command", (config.entrypoint, config.cmd)
    yield "ports", host.port_bindings or {}
    yield "networks", {attachment.name for attachment in state.networks}
    named = (point for point in state.mounts if not ANONYMOUS_VOLUME.fullmatch(point.name))
    yield "mounts", {(point.name or point.source, point.destination, point.rw) for point in named}
    options = (host.security_opt, host.cap_add, host.cap_drop)
    yield "security options", (host.privileged, host.userns_mode, *(set(values or ()) for values in options))
    yield "labels", {key: value for key, value in (config.labels or {}).items() if not key.startswith(COMPOSE)}


def actions(
    rollback: Rollback, removals: Removals, running: Sequence[ContainerState], views: Views, decrypt: Decrypt
) -> list[tuple[str, str]]:
    """Return what a rollback does to containers and networks, as (verb, object). `running` will run after it."""
    changed = changes(rollback.former, rollback.wanted, views, decrypt)
    verbs = {ADDED: "restore", REMOVED: "remove"}
    found = [(verbs[how], name) if how in verbs else ("replace", f"{name}: {how}") for name, how in changed.items()]
    replaced = changed_networks(rollback.wanted, views)
    for name in (network.settings.name for network in removals.networks):
        found.append(("replace" if name in replaced else "remove", f"network {name}"))
    for state in running:
        if state.name not in changed and (is_stopped(state) or state in removals.stop):
            found.append(("start" if is_stopped(state) else "restart", state.name))
    return found


def warnings(rollback: Rollback, removals: Removals, wanted: Sequence[ContainerState], views: Views) -> Iterator[str]:
    """Yield a warning for each change that a rollback to the `wanted` containers does not revert.

    A message shows only the first few, so those that can be many, and that a user may have chosen, come last.
    """
    former = list(filter(None, (views.containers.get(member.container_id) for member in rollback.former)))
    yield from _switched_mounts(former, wanted)
    for name in sorted(changed_networks(rollback.wanted, views) - {each.settings.name for each in removals.networks}):
        yield f"network {name} keeps its newer settings, because it is external or other containers use it"
    for member, state in zip(rollback.wanted, wanted, strict=True):
        for volume in filter(None, map(views.volumes.get, member.volumes)):
            if volume.created_at != member.volumes[volume.name] and volume.name not in rollback.restored_volumes:
                remedy = "`--with-data` or `docker undo --list` may have its former data"
                yield f"volume {volume.name} was removed and created again after that deployment; {remedy}"
        if member.activity is Activity.STOPPED and (is_stopped(state) or state in removals.stop):
            yield f"{member.name} is left stopped, as it was in that deployment"
        elif member.failure and is_stopped(state):
            yield f"{member.name} had failed in that deployment and runs again, so it may change the data"
    kept_before, kept_after = ({s.name for s in states if is_protected(s.config.labels)} for states in (former, wanted))
    for name in sorted(kept_before.intersection(state.name for state in wanted) - kept_after):
        yield f"{name} loses the label {KEEP_LABEL}, which protects its volumes"
    yield from _redeploy_warnings(former, wanted, views)
    yield from unrestored_mounts([*wanted, *former], rollback.restored_data, views)


def unchanged_with_data(rollback: Rollback, changed: Collection[str]) -> Iterator[str]:
    """Yield a sentence that names the services which lose their recent writes although they were not `changed`."""
    restored = set(rollback.restored_volumes)
    members = (member for member in rollback.wanted if member.service not in changed and restored & set(member.marked))
    if names := sorted({member.service.rpartition("/")[2] for member in members}):
        yield f"the data of these unchanged services goes back too: {abridged(names, _VARIABLES_MAX)}"


def _switched_mounts(old: Sequence[ContainerState], new: Sequence[ContainerState]) -> Iterator[str]:
    """Yield a sentence for each path at which a container has another source than the one that it replaces."""
    replaced = {state.roles[0]: state for state in old}
    for state in new:
        before, after = (
            {point.destination: point.name or point.source for point in each.mounts if point.name or point.source}
            for each in (replaced.get(state.roles[0], state), state)
        )
        for path in sorted({path for path, _ in before.items() ^ after.items()}):
            change = f"goes back to {after[path]}" if path in after else "is no longer mounted"
            yield f"{path} of {state.name} {change}" + (
                f"; the newer data is in {before[path]}" if path in before else ""
            )


def unrestored_mounts(containers: Iterable[ContainerState], restored: Collection[Data], views: Views) -> Iterator[str]:
    """Yield a sentence for each writable mount whose data a rollback does not restore."""
    for state in containers:
        for point in state.mounts:
            source = source_of(point, views)
            if not point.rw or not source or any(is_within(source, data) for data in restored):
                continue
            if not restored:
                reason = f"{point.name or point.source} keeps its present data"
            elif point.type == "bind":
                reason = f"it is a bind mount of {point.source}"
            elif (volume := views.volumes.get(point.name)) is not None and not has_own_files(volume):
                reason = no_snapshots_of(volume)
            else:
                reason = f"the deployment has no snapshot of volume {point.name}"
            yield f"{point.destination} of {state.name} is not restored: {reason}"


def _redeploy_warnings(old: Sequence[ContainerState], new: Sequence[ContainerState], views: Views) -> Iterator[str]:
    """Yield a sentence for each thing that would deploy the update again after a rollback from `old` to `new`."""
    for state in new:
        name = state.config.image
        with suppress(Rejected):  # The name was the beginning of an id, or is gone.
            if state not in old and views.images.find(name).image_id != state.image_id:
                command = "docker compose up" if project_of(state.config.labels) else "docker run"
                remedy = f"`docker tag {_image(state)} {name}` moves it back"
                yield f"the tag {name} still points to another image, which the next `{command}` would deploy; {remedy}"
    if any(set(map(_config_hash, old)) ^ set(map(_config_hash, new))):
        yield "the Compose file is not changed: if it differs from this deployment, `docker compose up` applies it"
