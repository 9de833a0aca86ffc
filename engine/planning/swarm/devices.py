"""The container label with which a service asks for devices, because the docker CLI drops `devices` from a stack file.

Nodes are told which devices the services want, and describe those that they have.
"""

from collections.abc import Iterable

from engine.aggregates.swarm.node import NodeState
from engine.aggregates.values.container.config import Device, DeviceRequest, HostConfig
from engine.aggregates.values.swarm.cluster import HAS_DEVICES_SINCE
from engine.aggregates.values.swarm.service import ServiceSpec
from engine.lib.gocompat import regexp
from engine.planning.swarm.specs import require
from engine.projections.swarm.views import SwarmViews

DEVICES_LABEL = "ishmael.devices"
NAMES_LENGTH_MAX = 4096
"""The names of all devices in a swarm must fit into a heartbeat."""
_HOST_DEVICE = regexp.compile(r"(/dev/[^:\s]+)(?::(/[^:\s]+))?(?::([rwm]{1,3}))?")
_CDI_NAME = regexp.compile(r"[a-zA-Z][a-zA-Z0-9_.-]*/[a-zA-Z][a-zA-Z0-9_.-]*=[a-zA-Z0-9][a-zA-Z0-9_.:-]*")


def _entries(spec: ServiceSpec) -> list[str]:
    text = spec.container.labels.get(DEVICES_LABEL, "")
    return [entry.strip() for entry in text.split(",")] if text else []


def device_names(spec: ServiceSpec) -> list[str]:
    """Return the paths on the host and the CDI names that a service's tasks need."""
    return [entry.partition(":")[0] if entry.startswith("/") else entry for entry in _entries(spec)]


def device_settings(spec: ServiceSpec) -> HostConfig:
    """Return the settings that `docker run --device` would send for a service's devices."""
    return settings_of(_entries(spec))


def settings_of(entries: Iterable[str]) -> HostConfig:
    """Like `device_settings`, for the entries of the label."""
    devices = []
    names = []
    for entry in entries:
        if match := _HOST_DEVICE.fullmatch(entry):
            path, inside, access = match.groups()
            devices.append(
                Device(path_on_host=path, path_in_container=inside or path, cgroup_permissions=access or "rwm")
            )
        else:
            names.append(entry)
    requests = (DeviceRequest(driver="cdi", device_ids=tuple(names)),) if names else None
    return HostConfig(devices=tuple(devices) or None, device_requests=requests)


def missing_device(node: NodeState, spec: ServiceSpec) -> str:
    """Return the first device of a service that a node lacks, or ""."""
    return next((name for name in device_names(spec) if name not in node.description.devices), "")


def wanted_devices(views: SwarmViews) -> tuple[str, ...]:
    """Return the devices of all services, and of the revisions that a rollback would bring back."""
    revisions = (revision for service in views.services for revision in service.revisions.values())
    return tuple(sorted({name for revision in revisions for name in device_names(revision.spec)}))


def check_devices(views: SwarmViews, spec: ServiceSpec) -> None:
    """Raise Rejected if a service's label for devices is invalid, or some node would ignore it."""
    require(DEVICES_LABEL not in spec.labels, f"{DEVICES_LABEL} must be a label of the containers, not of the service")
    if not (entries := _entries(spec)):
        return
    for entry in entries:
        require(
            _HOST_DEVICE.fullmatch(entry) or _CDI_NAME.fullmatch(entry),
            f"invalid device {entry!r} in {DEVICES_LABEL}: use /dev/NAME[:PATH][:rwm] or VENDOR/CLASS=NAME",
        )
    views.require_protocol(HAS_DEVICES_SINCE, f"the label {DEVICES_LABEL}")
    length = sum(len(name.encode()) for name in {*wanted_devices(views), *device_names(spec)})
    require(
        length <= NAMES_LENGTH_MAX, f"the names of a swarm's devices can have at most {NAMES_LENGTH_MAX} bytes in all"
    )
