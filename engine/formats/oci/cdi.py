"""The Container Device Interface: devices by name, such as `nvidia.com/gpu=0`, as edits of an OCI spec. Pure.

Source: github.com/cncf-tags/container-device-interface, SPEC.md and pkg/cdi/container-edits.go.
"""

from collections.abc import Iterable, Mapping
from typing import Annotated, Any, Literal

import msgspec

_Id = Annotated[int, msgspec.Meta(ge=0, lt=2**32 - 1)]
_DeviceNumber = Annotated[int, msgspec.Meta(ge=0, lt=2**31)]


class Node(msgspec.Struct, frozen=True, rename="camel"):
    """A device node. Without `uid` or `gid`, it belongs to the container's user or group."""

    path: str
    host_path: str = ""
    type: Literal["", "b", "c", "u", "p"] = ""
    major: _DeviceNumber = 0
    minor: _DeviceNumber = 0
    permissions: str = ""
    file_mode: _Id | None = None
    uid: _Id | None = None
    gid: _Id | None = None

    @property
    def is_complete(self) -> bool:
        """Whether it can be created although the host lacks it. Otherwise it gets the type and numbers from there."""
        return self.type == "p" or bool(self.type and self.major)


class Mount(msgspec.Struct, frozen=True, rename="camel"):
    """A mount that a device needs."""

    host_path: str
    container_path: str
    type: str = "bind"
    options: tuple[str, ...] = ()


class Hook(msgspec.Struct, frozen=True, rename="camel"):
    """An OCI hook, which runs at the stage `hook_name`."""

    hook_name: Literal["prestart", "createRuntime", "createContainer", "startContainer", "poststart", "poststop"]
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
    annotations: Mapping[str, object] | None = None


class Specification(msgspec.Struct, frozen=True, rename="camel"):
    """One file. Its `container_edits` apply to a container with any of its devices."""

    cdi_version: str
    kind: str
    devices: tuple[Device, ...]
    container_edits: Edits = Edits()
    annotations: Mapping[str, object] | None = None


def by_name(specifications: Iterable[Specification]) -> dict[str, tuple[Edits, Edits]]:
    """Return the edits of each device. Later files take precedence."""
    return {
        f"{specification.kind}={device.name}": (specification.container_edits, device.container_edits)
        for specification in specifications
        for device in specification.devices
    }


def annotations_by_name(specifications: Iterable[Specification]) -> dict[str, dict[str, object]]:
    """Return the annotations of each device, with those of its file. Later files take precedence."""
    return {
        f"{specification.kind}={device.name}": {**(specification.annotations or {}), **(device.annotations or {})}
        for specification in specifications
        for device in specification.devices
    }


def merge(edits: Iterable[Edits]) -> Edits:
    """Return edits that do what all of these do, each of them once."""
    distinct = dict.fromkeys(edits)
    return Edits(
        env=tuple(variable for part in distinct for variable in part.env),
        device_nodes=tuple(node for part in distinct for node in part.device_nodes),
        mounts=tuple(mount for part in distinct for mount in part.mounts),
        hooks=tuple(hook for part in distinct for hook in part.hooks),
        additional_gids=tuple(gid for part in distinct for gid in part.additional_gids),
    )


def mount_entry(mount: Mount) -> dict[str, Any]:
    """Return a mount as an entry of an OCI spec."""
    options = list(mount.options or (("rbind",) if mount.type == "bind" else ()))
    return {"destination": mount.container_path, "source": mount.host_path, "type": mount.type, "options": options}


def add_groups(process: dict[str, Any], edits: Edits) -> None:
    """Give a container's process, or an exec, the groups that it needs to open its devices."""
    if groups := (*process["user"].get("additionalGids", ()), *filter(None, edits.additional_gids)):
        process["user"]["additionalGids"] = list(dict.fromkeys(groups))


def apply(spec: dict[str, Any], edits: Edits) -> None:
    """Add variables, groups and hooks to a spec. Nodes and mounts are not added here, because others compete."""
    process = spec["process"]
    process["env"] = list({variable.partition("=")[0]: variable for variable in (*process["env"], *edits.env)}.values())
    add_groups(process, edits)
    for hook in edits.hooks:
        fields = {"path": hook.path, "args": hook.args, "env": hook.env, "timeout": hook.timeout}
        call = {name: value for name, value in fields.items() if value}
        spec.setdefault("hooks", {}).setdefault(hook.hook_name, []).append(call)
