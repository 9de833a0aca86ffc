"""Chooses the storage driver of a data root: the recorded one, else the configured one, else one that works.

Owns the files `storage-driver` and `storage-driver-xattrs` of the data root. Layers are stored in one driver's form, so
the driver of a data root with layers cannot change. Source for the order: moby daemon/graphdriver/driver.go New.
"""

import contextlib
import logging
import os
from pathlib import Path

from engine.config.daemon import ConfigError
from engine.drivers.linux.sandbox.launcher import SandboxError
from engine.drivers.linux.sandbox.trees import Bind, Overlay
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.paths import DataRootLayout, stored_ids
from engine.drivers.linux.storage.tree.xattrs import OVERLAY_PREFIX
from engine.drivers.linux.storage.workers import PROBE_OVERLAY, Workers
from engine.lib.errors import DriverError
from engine.lib.files import exists

OVERLAY, VFS = "overlay2", "vfs"
_WRITERS = {
    b"trusted.overlay.": "by the host's root",
    b"user.overlay.": "in a user namespace, as by a rootless engine or in an unprivileged LXC guest",
}
_logger = logging.getLogger(__name__)


async def storage_driver(data_root: str, requested: str) -> str:
    """Return the driver of a data root, and record it in a new one. `requested` is "" for an automatic choice.

    Raises:
        ConfigError: The requested driver does not work here, or the data root has layers in another form.
    """
    try:
        recorded = _recorded_driver(data_root)
        if recorded and requested not in ("", recorded):
            raise ConfigError(
                f"storage-driver {requested}: {data_root} has layers of {recorded}; use another data-root"
            )
        chosen = recorded or await _choose_driver(data_root, requested)
        if chosen == OVERLAY:
            _check_same_xattrs(data_root)
    except DriverError as error:
        raise ConfigError(error.message) from error
    return chosen


async def _choose_driver(data_root: str, requested: str) -> str:
    chosen = requested or await _detect_driver(data_root)
    if chosen == OVERLAY and requested and (problem := await _probe_overlay(data_root)):
        raise ConfigError(f"storage-driver {OVERLAY}: not supported on the file system of {data_root}: {problem}")
    _record_driver(data_root, chosen)
    return chosen


def _check_same_xattrs(data_root: str) -> None:
    """Raise ConfigError if the layers mark replaced directories with attributes that this engine's overlays ignore."""
    record = Path(data_root, "storage-driver-xattrs")
    with as_driver_error("storage driver"):
        recorded = record.read_bytes() if exists(record) else b""
        if recorded == OVERLAY_PREFIX:
            return
        if recorded in _WRITERS and stored_ids([DataRootLayout(data_root).layers]):
            raise ConfigError(
                f"the layers in {data_root} were written {_WRITERS[recorded]}. For this engine, deleted files would be "
                "back in images and containers. Use another data-root, and move the data from an engine of the former "
                "kind with `docker save` and `docker snapshot export`"
            )
    with contextlib.suppress(OSError):  # The engine must start on a full disk too.
        record.touch(0o600)
        record.write_bytes(OVERLAY_PREFIX)


def _recorded_driver(data_root: str) -> str:
    with as_driver_error("storage driver"):
        try:
            with open(_record_path(data_root), "rb") as file:
                recorded = file.read().strip().decode(errors="replace")
        except FileNotFoundError:
            recorded = ""
        if recorded in (OVERLAY, VFS):
            return recorded
        assumed = OVERLAY if stored_ids([DataRootLayout(data_root).layers]) else ""
        if recorded:
            _logger.error(
                "%s is damaged: assuming that the storage driver is %s",
                _record_path(data_root),
                assumed or "not chosen yet",
            )
            with contextlib.suppress(FileNotFoundError):
                os.unlink(_record_path(data_root))
        return assumed


def _record_driver(data_root: str, chosen: str) -> None:
    with as_driver_error("storage driver"), open(_record_path(data_root), "w") as file:
        file.write(f"{chosen}\n")


async def _detect_driver(data_root: str) -> str:
    problem = await _probe_overlay(data_root)
    if not problem:
        return OVERLAY
    _logger.warning(
        "cannot mount an overlay on %s (%s): using full copies for layers and containers (vfs)", data_root, problem
    )
    return VFS


async def _probe_overlay(data_root: str) -> str:
    """Return the reason why no overlay can be mounted on the data root, or ""."""
    layout = DataRootLayout(data_root)
    with as_driver_error("storage driver"):
        directory = layout.new_temporary("probe", into=layout.rootfs)
        lower, upper, work = (f"{directory}/{name}" for name in ("lower", "upper", "work"))
        for path in (directory, lower, upper, work):
            os.mkdir(path, 0o700)
        os.mknod(f"{lower}/hidden")
    workers = Workers()
    try:
        await workers.run(PROBE_OVERLAY(merged=Overlay((lower,), upper, work), upper=Bind(upper, writable=True)))
    except SandboxError:
        raise
    except DriverError as error:
        return os.strerror(error.errno).lower()
    finally:
        await workers.launcher.retire(idle_s=0)
        layout.discard(directory)
    return ""


def _record_path(data_root: str) -> str:
    return f"{data_root}/storage-driver"
