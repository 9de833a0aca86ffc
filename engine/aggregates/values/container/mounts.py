"""The resolved mounts of a container."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from engine.aggregates.values.ids import ChainID, ImageID


class MountPoint(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One mount of a container, in the order of mounting.

    type: `bind`, `volume`, `tmpfs` or `image`. source: the path on the host (for a volume its mountpoint, for an image
    the requested name; "" for tmpfs). image_id, layers: of an image, lowest layer first. lowers: the paths of these
    layers, topmost first; set at the start, never stored.
    name, driver: of the volume. propagation: `rprivate` by default. anonymous: `rm -v` removes the volume.
    read_only_non_recursive: mounts below a read-only bind stay writable.
    copy_up: fill the volume from the image when it is empty. subpath: below the volume's root; symlinks cannot leave
    it.
    options: of a tmpfs (`size=64m`, `mode=1777`). `mode` keeps relabel and consistency options for inspect.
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
    copy_up: bool = False
    create_source: bool = False
    non_recursive: bool = False
    read_only_non_recursive: bool = False
    subpath: str = ""
    options: tuple[str, ...] = ()
    image_id: ImageID = ImageID("")
    layers: tuple[ChainID, ...] = ()
    lowers: tuple[str, ...] = ()
    volume_labels: Mapping[str, str] | None = None
    volume_options: Mapping[str, str] | None = None
    from_spec: bool = False
    """Requested by HostConfig.Mounts (`--mount`), not by `-v`: a missing bind source is an error."""
    is_task_file: bool = False
    """A secret or config. As in moby, it is not listed, copied out, or passed on by `--volumes-from`."""
