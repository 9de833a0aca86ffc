"""Turns `-v`, `--mount`, `--tmpfs` and VOLUME into mount points, with moby's error messages.

Pure: the caller passes in names for anonymous volumes, one per use. Source: moby daemon/volumes.go,
volume/mounts/linux_parser.go.
"""

import posixpath
from collections.abc import Callable, Iterable, Mapping

from msgspec.structs import replace

from engine.aggregates.values.container.config import BindOptions, ContainerConfig, HostConfig, Mount
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.container.security import security_options
from engine.aggregates.values.ids import RESTRICTED_NAME
from engine.lib.errors import Reason, Rejected

PROPAGATIONS = frozenset({"private", "rprivate", "slave", "rslave", "shared", "rshared"})
TMPFS_FLAGS = frozenset(
    {"async", "atime", "defaults", "dev", "diratime", "dirsync", "exec", "mand", "noatime", "nodev", "nodiratime",
     "noexec", "nomand", "norelatime", "nostrictatime", "nosuid", "private", "relatime", "ro", "rprivate", "rshared",
     "rslave", "runbindable", "rw", "shared", "slave", "strictatime", "suid", "sync", "unbindable"}
)  # fmt: skip
TMPFS_DATA = frozenset({"size", "mode", "uid", "gid", "nr_inodes", "nr_blocks", "mpol"})
_MALFORMED_BIND = Reason.SYSTEM
"""dockerd answers 500 to a `-v` that it cannot parse."""
NewName = Callable[[], str]
FindMounts = Callable[[str], tuple[MountPoint, ...]]
"""Returns the mounts of another container, by id or name (--volumes-from)."""


def mount_points(
    config: ContainerConfig, host: HostConfig, *, new_name: NewName, mounts_of: FindMounts
) -> tuple[MountPoint, ...]:
    """Return all mounts of a container, with each destination once.

    Explicit mounts override those of `--volumes-from`, and both override the image's VOLUME.

    Raises:
        Rejected: A mount is invalid or duplicate.
    """
    points: dict[str, MountPoint] = {}
    for spec in host.volumes_from or ():
        points |= {point.destination: point for point in _volumes_from(spec, mounts_of)}
    explicit_destinations: set[str] = set()
    for point in (
        *(parse_bind(bind, host.volume_driver, new_name) for bind in host.binds or ()),
        *(from_mount(mount, new_name) for mount in host.mounts or ()),
    ):
        if point.destination in explicit_destinations:
            raise Rejected(Reason.INVALID, f"Duplicate mount point: {point.destination}")
        explicit_destinations.add(point.destination)
        points[point.destination] = point
    for destination, options in (host.tmpfs or {}).items():
        path = _destination(destination)
        if path in explicit_destinations and points[path].type == "tmpfs" and points[path].from_spec:
            continue  # dockerd mounts both, and that of `Mounts` covers this one.
        if path in explicit_destinations:
            raise Rejected(Reason.INVALID, f"Duplicate mount point: {path}")
        explicit_destinations.add(path)
        points[path] = MountPoint(type="tmpfs", destination=path, options=_tmpfs_options(options), mode=options)
    for destination in config.volumes or {}:
        path = _destination(posixpath.join("/", destination))  # Images have `VOLUME data`, which dockerd accepts.
        if path not in points:
            points[path] = _anonymous(path, new_name(), host.volume_driver)
    for destination in security_options(host, "idmap"):
        path = _destination(destination)
        if path not in points or points[path].type != "bind":
            raise Rejected(Reason.INVALID, f"invalid --security-opt idmap={destination}: no bind mount has this target")
        points[path] = _id_mapped(points[path])
    return tuple(points.values())


def requests_idmap(host: HostConfig) -> bool:
    """Return whether a container asks for id-mapped bind mounts, with `-v SRC:DST:idmap` or `--security-opt`."""
    modes = (mode for bind in host.binds or () for mode in bind.split(":")[2:])
    return bool(security_options(host, "idmap")) or any("idmap" in _split(mode) for mode in modes)


def _id_mapped(point: MountPoint) -> MountPoint:
    """Mark a bind mount as id-mapped. Its source must exist, because a new folder would have no owner to map."""
    return replace(point, idmap=True, create_source=False)


def is_propagation_requested(point: MountPoint, host: HostConfig) -> bool:
    """Return whether the user has set the propagation mode of a bind mount explicitly, such as `rshared`."""
    mounts = (mount for mount in host.mounts or () if _destination(mount.target) == point.destination)
    requested = (*_split(point.mode), *(mount.bind_options.propagation for mount in mounts if mount.bind_options))
    return point.propagation in requested


def following_data_root(point: MountPoint, host: HostConfig, data_root: str) -> MountPoint:
    """Return a mount with the propagation `rslave` if it binds a path above or inside the data root (`-v /:/host`).

    Unmounts on the host then reach the container. With private propagation, the container would keep volumes mounted
    after their removal. Other mounts, and binds that are already `rslave` or `rshared`, are returned unchanged. Source:
    moby daemon/volumes_linux.go.

    Raises:
        Rejected: INVALID if the user has asked for another propagation for such a bind, such as `rprivate`.
    """
    shorter, longer = sorted(path.rstrip("/") + "/" for path in (point.source, data_root))
    if point.type != "bind" or point.propagation in ("rslave", "rshared") or not longer.startswith(shorter):
        return point
    if not is_propagation_requested(point, host):
        return replace(point, propagation="rslave")
    raise Rejected(
        Reason.INVALID,
        'invalid mount config: must use either propagation mode "rslave" or "rshared" when mount source is within the '
        f'daemon root, daemon root: "{data_root}", bind mount source: "{point.source}", '
        f'propagation: "{point.propagation}"',
    )


def _anonymous(destination: str, name: str, driver: str) -> MountPoint:
    return MountPoint(
        type="volume",
        destination=destination,
        name=name,
        driver=driver or "local",
        anonymous=True,
        copy_up=True,
    )


def parse_bind(spec: str, volume_driver: str, new_name: NewName) -> MountPoint:
    """Parse `[src:]dst[:options]`, where `src` is a path for a bind or the name of a volume.

    Without `src` the result is an anonymous volume, which is how docker-py requests one.
    """
    parts = spec.split(":")
    if len(parts) == 1 and spec:
        return replace(_anonymous(_destination(spec, spec, "volume"), new_name(), volume_driver), mode="z")
    if len(parts) not in (2, 3) or not all(parts[:2]) or (len(parts) == 2 and _valid_mode(parts[1])):
        raise Rejected(_MALFORMED_BIND, f"invalid volume specification: '{spec}'")
    mode = parts[2] if len(parts) == 3 else ""
    if mode and not _valid_mode(mode):
        raise Rejected(_MALFORMED_BIND, f"invalid mode: {mode}")
    kind = "bind" if parts[0].startswith("/") else "volume"
    source = parts[0]
    destination = _destination(parts[1], spec, kind)
    options = _split(mode)
    propagation = next((option for option in options if option in PROPAGATIONS), "")
    point = MountPoint(type="bind", destination=destination, mode=mode, rw="ro" not in options)
    if kind == "bind":
        _refuse_field(spec, "bind", "VolumeOptions", is_set="nocopy" in options)
        clean = posixpath.normpath(source)
        point = replace(point, source=clean, create_source=True, propagation=propagation or "rprivate")
        return _id_mapped(point) if "idmap" in options else point
    if "idmap" in options:
        reason = "idmap applies only to host paths; a volume does not need it, even with userns=auto"
        raise Rejected(Reason.INVALID, f"invalid volume specification: '{spec}': {reason}")
    _refuse_field(spec, "volume", "BindOptions", is_set=bool(propagation))
    if not RESTRICTED_NAME.fullmatch(source):
        raise Rejected(
            Reason.INVALID,
            f'create {source}: "{source}" includes invalid characters for a local volume name, only '
            '"[a-zA-Z0-9][a-zA-Z0-9_.-]" are allowed. If you intended to pass a host directory, use absolute path',
        )
    return replace(
        point,
        type="volume",
        name=source,
        driver=volume_driver or "local",
        mode=mode or "z",
        copy_up="nocopy" not in options,
    )


_MODES: Mapping[str, str] = {
    **dict.fromkeys(("ro", "rw"), "access"),
    **dict.fromkeys(("z", "Z"), "label"),
    **dict.fromkeys(PROPAGATIONS, "propagation"),
    "nocopy": "copy",
    "idmap": "owner",
    **dict.fromkeys(("consistent", "cached", "delegated"), "consistency"),
}


def _valid_mode(mode: str) -> bool:
    """Whether the text is a list of `-v` options with at most one option of each kind."""
    kinds = [_MODES.get(option, "") for option in mode.split(",")]
    return all(kinds) and len(set(kinds)) == len(kinds)


def _refuse_field(spec: str, kind: str, field: str, *, is_set: bool) -> None:
    if is_set:
        raise Rejected(
            _MALFORMED_BIND,
            f"invalid volume specification: '{spec}': invalid mount config for type \"{kind}\": "
            f"field {field} must not be specified",
        )


def _destination(path: str, spec: str = "", kind: str = "") -> str:
    """Check and clean a destination. The error message quotes `spec`, the `-v` argument, if there is one."""
    prefix = f"invalid volume specification: '{spec}': invalid mount config for type \"{kind}\": " if spec else ""
    reason = _MALFORMED_BIND if spec else Reason.INVALID
    if not path.startswith("/"):
        raise Rejected(reason, f"{prefix}invalid mount path: '{path}' mount path must be absolute")
    if "\0" in path:
        raise Rejected(Reason.INVALID, f"invalid mount path: {path!r} contains a null byte")
    clean = posixpath.normpath(path).replace("//", "/")
    if clean == "/":
        raise Rejected(reason, f"{prefix}invalid specification: destination can't be '/'")
    return clean


def from_mount(mount: Mount, new_name: NewName) -> MountPoint:
    """Convert one entry of `HostConfig.Mounts` (`--mount`) to a mount point."""
    if mount.type in ("npipe", "cluster"):
        raise Rejected(Reason.NOT_IMPLEMENTED, f"mounts of type {mount.type} are not implemented")
    if not mount.target:
        raise _invalid_mount(mount, "field Target must not be empty")
    if not mount.target.startswith("/"):
        raise _invalid_mount(mount, f"invalid mount path: '{mount.target}' mount path must be absolute")
    destination = posixpath.normpath(mount.target).replace("//", "/")
    if destination == "/":
        raise _invalid_mount(mount, "invalid specification: destination can't be '/'")
    match mount.type:
        case "bind":
            return _bind(mount, destination)
        case "volume":
            return _volume(mount, destination, new_name)
        case "tmpfs":
            return _tmpfs(mount, destination)
        case "image":
            return _image(mount, destination)
        case _:
            raise Rejected(Reason.INVALID, f'invalid mount config for type "{mount.type}": mount type unknown')


def _bind(mount: Mount, destination: str) -> MountPoint:
    if not mount.source:
        raise _invalid_mount(mount, "field Source must not be empty")
    if not mount.source.startswith("/"):
        raise _invalid_mount(mount, f"invalid mount path: '{mount.source}' mount path must be absolute")
    if mount.volume_options is not None:
        raise _invalid_mount(mount, "field VolumeOptions must not be specified")
    options = mount.bind_options
    propagation = options.propagation if options is not None else ""
    if propagation and propagation not in PROPAGATIONS:
        raise _invalid_mount(mount, f"invalid propagation mode: {propagation}")
    if options is not None:
        _check_read_only(mount, options)
    return MountPoint(
        type="bind",
        destination=destination,
        source=posixpath.normpath(mount.source),
        rw=not mount.read_only,
        propagation=propagation or "rprivate",
        create_source=options.create_mountpoint if options is not None else False,
        non_recursive=options.non_recursive if options is not None else False,
        read_only_non_recursive=options.read_only_non_recursive if options is not None else False,
        from_spec=True,
    )


def _check_read_only(mount: Mount, options: BindOptions) -> None:
    """Options about recursion are valid only for read-only binds. Source: moby volume/mounts/linux_parser.go."""
    for name, is_set in (
        ("ReadOnlyNonRecursive", options.read_only_non_recursive),
        ("ReadOnlyForceRecursive", options.read_only_force_recursive),
    ):
        if is_set and not mount.read_only:
            raise _invalid_mount(mount, f"mount source is {name} but not ReadOnly")
    if options.read_only_non_recursive and options.read_only_force_recursive:
        raise _invalid_mount(mount, "ReadOnlyForceRecursive and ReadOnlyNonRecursive cannot both be set")


def _volume(mount: Mount, destination: str, new_name: NewName) -> MountPoint:
    if mount.bind_options is not None:
        raise _invalid_mount(mount, "field BindOptions must not be specified")
    if mount.source and not RESTRICTED_NAME.fullmatch(mount.source):
        raise _invalid_mount(
            mount,
            f'create {mount.source}: "{mount.source}" includes invalid characters for a local volume name',
        )
    options = mount.volume_options
    driver = options.driver_config if options is not None else None
    subpath = _subpath(mount, options.subpath if options is not None else "")
    if subpath and not mount.source:
        raise _invalid_mount(mount, "must not set Subpath when using anonymous volumes")
    name = mount.source or new_name()
    return MountPoint(
        type="volume",
        destination=destination,
        name=name,
        driver=(driver.name if driver is not None else "") or "local",
        mode="z",
        rw=not mount.read_only,
        anonymous=not mount.source,
        copy_up=not (options is not None and options.no_copy),
        subpath=subpath,
        volume_labels=options.labels if options is not None else None,
        volume_options=driver.options if driver is not None else None,
        from_spec=True,
    )


def _image(mount: Mount, destination: str) -> MountPoint:
    """Return a read-only mount of an image's files. The caller looks up the image."""
    if not mount.source:
        raise _invalid_mount(mount, "field Source must not be empty")
    subpath = _subpath(mount, mount.image_options.subpath if mount.image_options is not None else "")
    return MountPoint(
        type="image",
        destination=destination,
        source=mount.source,
        subpath=subpath,
        rw=False,
        propagation="rprivate",
        from_spec=True,
    )


def _subpath(mount: Mount, subpath: str) -> str:
    """Check that a subpath cannot leave its volume, as Go's `filepath.IsLocal` does. The kernel checks links later."""
    depth = 0
    for part in subpath.split("/"):
        depth += {"": 0, ".": 0, "..": -1}.get(part, 1)
        if depth < 0:
            break
    if depth < 0 or subpath.startswith("/"):
        raise _invalid_mount(mount, "subpath must be a relative path within the volume")
    return subpath


def _tmpfs(mount: Mount, destination: str) -> MountPoint:
    if mount.bind_options is not None:
        raise _invalid_mount(mount, "field BindOptions must not be specified")
    if mount.source:
        raise _invalid_mount(mount, "field Source must not be specified")
    options: list[str] = []
    if mount.tmpfs_options is not None:
        if mount.tmpfs_options.mode:
            options.append(f"mode={mount.tmpfs_options.mode:o}")
        if mount.tmpfs_options.size_bytes:
            options.append(f"size={mount.tmpfs_options.size_bytes}")
        for pair in mount.tmpfs_options.options or ():
            if not 1 <= len(pair) <= 2:
                raise _invalid_mount(mount, "invalid option array length")
            if pair[0] not in ("exec", "noexec"):
                raise _invalid_mount(mount, f"invalid option: {pair[0]}")
            options.append("=".join(pair))
    return MountPoint(
        type="tmpfs", destination=destination, options=tuple(options), rw=not mount.read_only, from_spec=True
    )


def _invalid_mount(mount: Mount, message: str) -> Rejected:
    return Rejected(Reason.INVALID, f'invalid mount config for type "{mount.type}": {message}')


def _volumes_from(spec: str, mounts_of: FindMounts) -> Iterable[MountPoint]:
    if not spec:
        raise Rejected(Reason.INVALID, "volumes-from specification cannot be an empty string")
    name, _, mode = spec.partition(":")
    kinds = {_MODES.get(option) for option in mode.split(",")}
    if mode and (not _valid_mode(mode) or kinds & {"propagation", "copy", "owner"}):
        raise Rejected(Reason.INVALID, f"invalid mode: {mode}")
    for point in mounts_of(name):
        if point.type == "tmpfs" or point.is_task_file:
            continue
        is_of_binds_or_mounts = point.is_attached_at_start or bool(point.mode)  # A VOLUME has no mode.
        yield replace(
            point,
            mode="",
            rw=point.rw and "ro" not in mode.split(","),
            copy_up=False,
            is_attached_at_start=point.anonymous and is_of_binds_or_mounts,
        )


def _tmpfs_options(text: str) -> tuple[str, ...]:
    """Options of `--tmpfs path:options`, with the error messages of moby/sys/mount MergeTmpfsOptions."""
    options = _split(text)
    for option in options:
        name, equals, _ = option.partition("=")
        if option not in TMPFS_FLAGS and not (equals and name in TMPFS_DATA):
            quoted_parts = " ".join(f'"{part}"' for part in option.split("=", 1))
            raise Rejected(Reason.INVALID, f"invalid tmpfs option [{quoted_parts}]")
    return options


def _split(options: str) -> tuple[str, ...]:
    return tuple(filter(None, options.split(",")))
