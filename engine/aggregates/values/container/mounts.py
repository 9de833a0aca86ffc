"""The resolved mounts of a container."""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.ids import ChainID, ImageID


def volume_mountpoint(data_root: str, name: str) -> str:
    """Return the path of a volume on the host (docs/internals/design/storage.md), which depends only on its name."""
    return f"{data_root}/volumes/{name}/_data"


class MountPoint(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One mount of a container.

    Attributes:
        type: `bind`, `volume`, `tmpfs` or `image`.
        source: The path on the host. For an image mount it is the requested image name, and for a tmpfs it is "". For a
            volume it is the volume's path when the container was created; `in_data_root` gives the current path.
        name: The volume's name.
        driver: The volume's driver.
        mode: The mount's options as `docker inspect` shows them, such as `ro,z`.
        propagation: The propagation mode of a bind; `rprivate` by default.
        anonymous: The user named no source, so the engine created a volume, which `docker rm -v` removes. A mount that
            names a volume is never anonymous, even if the engine once chose that name. `--volumes-from` copies this
            flag.
        is_attached_at_start: The mount is an anonymous volume that `--volumes-from` copied from another container's
            `Binds` or `Mounts`. dockerd attaches such a volume only at the first start, so `rm -v` does not remove it
            if the container was never started.
        copy_up: Copy the image's files into the volume if it is empty.
        read_only_non_recursive: Mounts below a read-only bind stay writable.
        idmap: The bind is id-mapped, so that the files of the source's owner appear to belong to the container's user.
        subpath: The path to mount, below the volume's root. Symbolic links cannot leave it.
        options: The options of a tmpfs (`size=64m`, `mode=1777`).
        layers: The layers of an image, lowest first.
        lowers: The paths of these layers, topmost first. Set at the start, and never stored.
        follow_links: False if the mount must fail when `source` contains a link. Set at the start, and never stored.
    """

    type: str
    destination: str
    source: str = ""
    name: str = ""
    driver: str = ""
    mode: str = ""
    rw: bool = True
    propagation: str = ""
    anonymous: bool = False
    is_attached_at_start: bool = False
    copy_up: bool = False
    create_source: bool = False
    non_recursive: bool = False
    read_only_non_recursive: bool = False
    idmap: bool = False
    subpath: str = ""
    options: tuple[str, ...] = ()
    image_id: ImageID = ImageID("")
    layers: tuple[ChainID, ...] = ()
    lowers: tuple[str, ...] = ()
    follow_links: bool = True
    volume_labels: Mapping[str, str] | None = None
    volume_options: Mapping[str, str] | None = None
    from_spec: bool = False
    """Requested by HostConfig.Mounts (`--mount`), not by `-v`: a missing bind source is an error."""
    is_task_file: bool = False
    """A secret or config. As in moby, it is not listed, copied out, or passed on by `--volumes-from`."""

    def in_data_root(self, data_root: str) -> MountPoint:
        """Return this mount with `source` set to its volume's path under `data_root`. Other mounts are unchanged.

        The stored path may be out of date, because the engine's data directory can be moved or copied.
        """
        return replace(self, source=volume_mountpoint(data_root, self.name)) if self.type == "volume" else self
