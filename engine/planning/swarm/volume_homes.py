"""Which local volumes keep a service's tasks on a node, and what users are told about that. Pure.

On another node, a task would find an empty volume with the same name, and the two copies would diverge.
"""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from engine.aggregates.swarm.node import LEFT, NodeState, NodeStatus
from engine.aggregates.swarm.service import ServiceState
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.swarm.volume_home import ReleaseVolume, VolumeHome
from engine.aggregates.values.container.config import DriverConfig, Mount
from engine.aggregates.values.swarm.cluster import (
    BINDS_VOLUMES_SINCE,
    Availability,
    NodeDescription,
    NodeID,
    volume_mark,
)
from engine.aggregates.values.swarm.service import ServiceID, ServiceSpec, TaskID
from engine.lib import shell
from engine.lib.errors import Rejected
from engine.lib.gocompat import regexp
from engine.planning.swarm.constraints import broken_constraint
from engine.planning.swarm.service_labels import DISPOSABLE, RELEASE_LABEL, is_disposable
from engine.planning.swarm.specs import require
from engine.planning.swarm.templates import TaskTemplates
from engine.projections.swarm.views import SwarmViews

_VOLUME_NAME = regexp.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,254}")


def private_volumes(spec: ServiceSpec, service_id: ServiceID, slot: str, replicas: int) -> dict[str, bool]:
    """Return the local volumes that no other replica than the one in `slot` uses, and whether it may write to each."""
    volumes: dict[str, bool] = {}
    for mount in () if spec.mode.is_global else filter(_is_local_volume, spec.container.mounts):
        name = _name(spec, mount, service_id, slot)
        outlives_task = name == _name(spec, mount, service_id, slot, place="other")
        is_private = replicas <= 1 or name != _name(spec, mount, service_id, f"{slot}0")
        if outlives_task and is_private and _VOLUME_NAME.fullmatch(name):
            volumes[name] = volumes.get(name, False) or not mount.read_only
    return volumes


def _is_local_volume(mount: Mount) -> bool:
    driver = (mount.volume_options and mount.volume_options.driver_config) or DriverConfig()
    return mount.type == "volume" and driver.name in ("", "local") and "device" not in (driver.options or {})


def _name(spec: ServiceSpec, mount: Mount, service_id: ServiceID, slot: str, place: str = "one") -> str:
    """Return the name of a mount's volume for an imaginary task and node, which are both called `place`."""
    if "{{" not in mount.source:
        return mount.source
    task = TaskState(id=TaskID(place), service_id=service_id, slot=slot, node_id=NodeID(place))
    try:
        return TaskTemplates(spec, task, NodeDescription(hostname=place, architecture=place)).volume_name(mount)
    except Rejected:
        return ""


def node_of(views: SwarmViews, volume: str, home: VolumeHome) -> NodeState | None:
    """Return the node that has a volume, or None if it was removed.

    A node that joins again has a new id. It is recognised by its engine's id, and by the volume that it has brought,
    because the clones of a virtual machine share that id.
    """
    node = views.nodes.get(home.node_id)
    if node is not None and node.message != LEFT:
        return node
    mark = volume_mark(volume)
    successors = [
        other
        for other in views.nodes
        if other.message != LEFT and other.description.engine_id == home.engine_id and mark in other.description.volumes
    ]
    return successors[0] if len(successors) == 1 else node


def about_wait(views: SwarmViews, spec: ServiceSpec, volume: str, home: VolumeHome, refusal: str) -> str:
    """Return why a task waits for the node of its volume, and what to do. `refusal` is the scheduler's reason."""
    node = node_of(views, volume, home)
    if node is None:
        obstacle = "it was removed from the swarm"
    elif node.status is not NodeStatus.READY:
        obstacle = "it has left the swarm" if node.message == LEFT else "it is down"
    elif node.spec.availability is not Availability.ACTIVE:
        obstacle = f"its availability is {node.spec.availability.value}"
    elif broken := broken_constraint(node, spec.placement):
        obstacle = f"it does not satisfy {broken}"
    else:
        obstacle = refusal
    release = f"{RELEASE_LABEL}={volume}"
    return shell.message(
        t"waiting for node {node.name if node else home.hostname}, which has the volume {volume}: {obstacle}. "
        t"Change that, or start it on another node with an empty volume: "
        t"`docker service update --label-add {release} {spec.name}`"
    )


def about_binding(service: str, volume: str, node: str = "") -> str:
    where = f"node {node}" if node else "the node where it first runs"
    return (
        f"The volume {volume} keeps the task of {service} on {where}. While that node is down or drained, the task"
        f" waits. If it may start with an empty volume instead, give the service the label {DISPOSABLE}."
    )


def binding_warnings(views: SwarmViews, spec: ServiceSpec, service_id: ServiceID) -> Iterator[str]:
    """Yield a warning for each volume that is going to bind a service, or of which its tasks may get another copy."""
    if is_disposable(spec) or not spec.mode.slots:
        return
    slot = "0" if spec.mode.is_job else "1"
    private = private_volumes(spec, service_id, slot, spec.mode.slots)
    for volume, is_writable in private_volumes(spec, service_id, slot, 1).items():
        homes = homes_of(views, volume)
        places = {home.hostname: node_of(views, volume, home) for home in homes.values()}
        where = f"The data of the volume {volume} is on node {', '.join(places)}."
        is_excluded = all(node and broken_constraint(node, spec.placement) for node in places.values())
        if volume not in private:
            if homes:
                yield f"{where} Several replicas are not kept there, and one on another node finds an empty volume."
        elif spec.name in homes:
            continue
        elif homes and is_excluded:
            yield f"{where} The constraints exclude that node, so {spec.name} gets another copy, perhaps empty."
        elif is_writable and views.protocol < BINDS_VOLUMES_SINCE:
            reason = views.about_protocol(BINDS_VOLUMES_SINCE, "Keeping it on one node")
            yield f"If the task of {spec.name} moves, it finds an empty volume {volume}. {reason}."
        elif is_writable:
            yield about_binding(spec.name, volume)


def homes_of(views: SwarmViews, volume: str) -> Mapping[str, VolumeHome]:
    """Return the homes of a volume, by the name of the service."""
    return state.homes if (state := views.homes.get(volume)) else {}


def volume_wait(views: SwarmViews, service: ServiceState) -> str:
    """Return why a task of a service has no node, if one of its volumes has a home; otherwise ""."""
    spec = service.spec
    for task in () if is_disposable(spec) else views.tasks.of(service.id):
        volumes = private_volumes(spec, service.id, task.slot, spec.mode.slots) if not task.node_id else {}
        if task.is_wanted and any(homes_of(views, volume) for volume in volumes):
            return task.seen.error
    return ""


def split_releases(views: SwarmViews, spec: ServiceSpec, service_id: str) -> tuple[ServiceSpec, list[ReleaseVolume]]:
    """Return the spec of an update without `ishmael.release`, and the commands that this label asks for.

    A volume is released for all services that share it with this one.

    Raises:
        Rejected: A volume has no home, or the service goes on using it there. A label that was left in a stack file is
            therefore noticed before it can release the volume of a node that is only drained.
    """
    labels = dict(spec.labels)
    if (volumes := labels.pop(RELEASE_LABEL, None)) is None:
        return spec, []
    commands = []
    for volume in dict.fromkeys(map(str.strip, volumes.split(","))):
        homes = homes_of(views, volume)
        is_mounted = any(mount.source == volume for mount in spec.container.mounts)
        require(spec.name in homes or (homes and is_mounted), f"no volume {volume!r} keeps {spec.name} on a node")
        own = homes.get(spec.name)
        for task in views.tasks.of(service_id) if own and spec.mode.slots else ():
            node = views.nodes.get(task.node_id) if task.is_wanted and own and task.node_id == own.node_id else None
            if node and node.status is NodeStatus.READY and not broken_constraint(node, spec.placement):
                require(
                    volume not in private_volumes(spec, task.service_id, task.slot, spec.mode.slots),
                    f"{spec.name} uses the volume {volume} on node {node.name}: remove the label {RELEASE_LABEL}, or"
                    " add a constraint that excludes this node",
                )
        commands += [
            ReleaseVolume(volume=volume, service=service, reason=f"an update of {spec.name} has asked for it")
            for service, home in homes.items()
            if own is None or home.node_id == own.node_id
        ]
    return replace(spec, labels=labels), commands
