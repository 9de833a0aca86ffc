"""What a spec may not ask for if the engine itself is in a user namespace, and what replaces it. Pure.

The kernel lets a user namespace mount proc, sysfs, mqueue and cgroup only for namespaces that it owns, and never lets
it create device nodes. The host's are bound instead.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from engine.formats.oci.resources import DeviceNode

_NEEDS = {"proc": "pid", "sysfs": "network", "mqueue": "ipc", "cgroup": "cgroup"}
Mount = dict[str, Any]


def adapt(spec: dict[str, Any], devices: Sequence[DeviceNode], *, cgroups: bool, cgroup_v2: bool) -> None:
    """Change a spec in place. `cgroups` says whether the container gets a cgroup."""
    linux = spec["linux"]
    own_namespaces = {entry["type"] for entry in linux["namespaces"]}
    if not cgroup_v2:  # Without a cgroup namespace, the runtime binds the container's own cgroups of version 1.
        own_namespaces.add("cgroup")
    mounts = [replacement for mount in spec["mounts"] for replacement in _replaced(mount, own_namespaces, cgroups)]
    bound = {mount["destination"].rstrip("/") for mount in mounts if mount["type"] == "bind"}
    if "/dev" not in bound:
        sources = {node.path: node.source for node in devices}
        # A device can be unplugged before it is bound. Other runtimes ignore `optional`, and then fail.
        mounts += [_bind(path, source) | {"optional": True} for path, source in sources.items() if path not in bound]
    spec["mounts"] = mounts
    linux["devices"] = []
    del linux["resources"]["devices"]
    if not cgroups:
        linux["resources"] = {}


def _replaced(mount: Mount, own_namespaces: set[str], cgroups: bool) -> Iterator[Mount]:
    kind = mount["type"]
    path = mount["destination"]
    if kind == "cgroup" and (not cgroups or "network" not in own_namespaces):
        # Covers the host's cgroups, which a bind of /sys includes.
        yield {"destination": path, "type": "tmpfs", "source": "tmpfs", "options": ["ro", "mode=755"]}
        if not cgroups:
            return
    if kind not in _NEEDS or _NEEDS[kind] in own_namespaces:
        yield mount
    elif kind != "mqueue":  # message queues work without the mount, which not every host has
        yield _bind(path, path, *(("ro", "rro") if "ro" in mount["options"] else ()))


def _bind(destination: str, source: str, *options: str) -> Mount:
    return {"destination": destination, "type": "bind", "source": source, "options": ["rbind", "rprivate", *options]}
