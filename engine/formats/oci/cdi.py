"""The Container Device Interface: devices by name, such as `nvidia.com/gpu=0`, as edits of an OCI spec. Pure.

Source: github.com/cncf-tags/container-device-interface, SPEC.md; moby daemon/cdi.go, devices_nvidia_linux.go.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from engine.aggregates.values.container.config import DeviceRequest
from engine.lib.errors import Reason, Rejected, ResourceUnavailableError

GPU_KINDS = {"nvidia": "nvidia.com/gpu", "amd": "amd.com/gpu"}


class Node(msgspec.Struct, frozen=True, rename="camel"):
    """A device node. Its type and numbers are those of the host's node."""

    path: str
    host_path: str = ""
    permissions: str = "rwm"
    file_mode: int | None = None
    uid: int | None = None
    gid: int | None = None


class Mount(msgspec.Struct, frozen=True, rename="camel"):
    """A mount that a device needs."""

    host_path: str
    container_path: str
    type: str = "bind"
    options: tuple[str, ...] = ()


class Hook(msgspec.Struct, frozen=True, rename="camel"):
    """An OCI hook, which runs at the stage `hook_name`."""

    hook_name: str
    path: str
    args: tuple[str, ...] = ()
    env: tuple[str, ...] = ()
    timeout: int | None = None


class Edits(msgspec.Struct, frozen=True, rename="camel", forbid_unknown_fields=True):
    """Changes to an OCI spec."""

    env: tuple[str, ...] = ()
    device_nodes: tuple[Node, ...] = ()
    mounts: tuple[Mount, ...] = ()
    hooks: tuple[Hook, ...] = ()
    additional_gids: tuple[int, ...] = ()


class Device(msgspec.Struct, frozen=True, rename="camel"):
    """A device, and the edits that provide it."""

    name: str | int
    container_edits: Edits = Edits()


class Specification(msgspec.Struct, frozen=True, rename="camel"):
    """One file. Its `container_edits` apply to a container with any of its devices."""

    cdi_version: str
    kind: str
    devices: tuple[Device, ...]
    container_edits: Edits = Edits()


def by_name(specifications: Iterable[Specification]) -> dict[str, tuple[Edits, Edits]]:
    """Return the edits of each device. Later files take precedence."""
    return {
        f"{specification.kind}={device.name}": (specification.container_edits, device.container_edits)
        for specification in specifications
        for device in specification.devices
    }


def resolve(requests: Iterable[DeviceRequest], devices: Mapping[str, Sequence[Edits]]) -> tuple[Edits, ...]:
    """Return the edits for `--device NAME` and `--gpus`, each once. Raises Rejected(INVALID)."""
    names = [name for request in requests for name in _names(request, devices)]
    if missing := [name for name in names if name not in devices]:
        message = f"CDI device injection failed: unresolvable CDI devices {', '.join(missing)}"
        raise ResourceUnavailableError(Reason.INVALID, message)
    return tuple(dict.fromkeys(edits for name in names for edits in devices[name]))


def _names(request: DeviceRequest, devices: Mapping[str, object]) -> Sequence[str]:
    if request.driver == "cdi":
        return request.device_ids or ()
    if request.count and request.device_ids:
        raise Rejected(Reason.INVALID, "cannot set both Count and DeviceIDs on device request")
    wants_gpus = any("gpu" in group for group in request.capabilities or ())
    for driver, kind in GPU_KINDS.items():
        if wants_gpus and request.driver in ("", driver) and any(name.startswith(f"{kind}=") for name in devices):
            counted = ["all"] if request.count < 0 else map(str, range(min(request.count, len(devices) + 1)))
            return [f"{kind}={device_id}" for device_id in request.device_ids or counted]
    capabilities = " ".join(f"[{' '.join(group)}]" for group in request.capabilities or ())
    raise ResourceUnavailableError(
        Reason.INVALID, f'could not select device driver "{request.driver}" with capabilities: [{capabilities}]'
    )


def apply(spec: dict[str, Any], edits: Edits) -> None:
    """Change a spec. Device nodes are not added here, because they need facts of the host."""
    process = spec["process"]
    process["env"] = list({variable.partition("=")[0]: variable for variable in (*process["env"], *edits.env)}.values())
    groups = (*process["user"].get("additionalGids", ()), *filter(None, edits.additional_gids))
    process["user"]["additionalGids"] = list(dict.fromkeys(groups))
    for mount in edits.mounts:
        options = list(mount.options or (("rbind",) if mount.type == "bind" else ()))
        entry = {"destination": mount.container_path, "source": mount.host_path, "type": mount.type, "options": options}
        spec["mounts"].append(entry)
    for hook in edits.hooks:
        call = {"path": hook.path, "args": hook.args, "env": hook.env, "timeout": hook.timeout}
        spec.setdefault("hooks", {}).setdefault(hook.hook_name, []).append(call)
