"""Adds a container's own range of ids, and the mappings of its `idmap` binds, to a spec (docs/guides/ids.md). Pure."""

from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from engine.aggregates.values.container.id_map import ALL_IDS, IdMap, IdRange, outside, reverse, with_owner
from engine.aggregates.values.container.mounts import MountPoint
from engine.lib.errors import Reason, Rejected


class BindIds(NamedTuple):
    """What an `idmap` bind maps.

    Attributes:
        owner: The uid and gid of its source on disk.
        user: The uid and gid in the container that get the owner's files.
        maps_root: The container starts as root, and switches to that user later.
    """

    owner: tuple[int, int]
    user: tuple[int, int]
    maps_root: bool = False


def encode(ranges: Sequence[IdRange]) -> list[dict[str, int]]:
    return [{"containerID": id_range.inside, "hostID": id_range.outside, "size": id_range.size} for id_range in ranges]


def add_user_namespace(spec: dict[str, Any], id_map: IdMap, shifted: Collection[str]) -> None:
    """Give the container a user namespace.

    Args:
        spec: The OCI spec, without a user namespace.
        id_map: The container's range.
        shifted: The destinations of the mounts whose owners on disk are the container's ids, like those of layers.

    Raises:
        Rejected: INVALID if the range lacks the container's user or one of its groups.
    """
    user = spec["process"]["user"]
    for gid in (user["gid"], *user.get("additionalGids", ())):
        _on_host(id_map, user["uid"], gid)
    linux = spec["linux"]
    # An extension for the native runtime: no other container will join this one's PID or IPC namespace.
    linux["namespaces"].insert(0, {"type": "user", "exclusive": True})
    linux["uidMappings"], linux["gidMappings"] = encode(id_map.uids), encode(id_map.gids)
    for mount in spec["mounts"]:
        if mount["destination"] in shifted:
            mount["shifted"] = True
            mount["options"].append("nodev")  # A volume is filled from the image, with its device nodes.


def map_owner(spec: dict[str, Any], point: MountPoint, ids: BindIds, id_map: IdMap | None) -> None:
    """Map the owner of a bind's source to a user of the container.

    Args:
        spec: The OCI spec that has the bind.
        point: The bind.
        ids: The owner and the user.
        id_map: The id map of the container's user namespace, if it has one.

    Raises:
        Rejected: INVALID if that would let another user write as root.
    """
    id_map = id_map or ALL_IDS
    owner, user = ids.owner, _on_host(id_map, *ids.user)
    is_writable = point.rw or point.read_only_non_recursive  # The mapping applies to the mounts below it too.
    if is_writable and any(owner_id == 0 != user_id for owner_id, user_id in zip(owner, user, strict=True)):
        raise Rejected(
            Reason.INVALID,
            f"idmap: {point.source} belongs to root or its group ({owner[0]}:{owner[1]}), so the container could "
            "create setuid programs of root there: mount it read-only, or give it another owner and group",
        )
    # For a mount, `containerID` is the id on disk, and `hostID` the one that processes of the host would see.
    mapping = reverse(with_owner(ALL_IDS, owner, user=user, root=id_map.root, maps_root=ids.maps_root))
    for mount in spec["mounts"]:
        if mount["destination"] == point.destination:
            mount["uidMappings"], mount["gidMappings"] = encode(mapping.uids), encode(mapping.gids)
            mount["options"] += ["nosuid", "nodev"]


def _on_host(id_map: IdMap, uid: int, gid: int) -> tuple[int, int]:
    host_uid = outside(id_map.uids, uid)
    host_gid = outside(id_map.gids, gid)
    if host_uid is None or host_gid is None:
        last = sum(id_range.size for id_range in id_map.uids) - 1
        raise Rejected(Reason.INVALID, f"unable to setup user {uid}:{gid}: the container has only the ids up to {last}")
    return host_uid, host_gid
