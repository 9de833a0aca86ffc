"""Chooses the storage driver of a data root: the one that it was created with, else the configured one, else one that
works.

Owns the file `<data-root>/storage-driver`. Layers are stored in one driver's form, so the driver of a data root with
layers cannot change. Source for the order: moby daemon/graphdriver/driver.go New.
"""

from __future__ import annotations

import contextlib
import logging
import os

from engine.config.daemon import ConfigError
from engine.drivers.linux.sandbox.launcher import SandboxError
from engine.drivers.linux.sandbox.trees import Bind, Overlay
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.paths import Places
from engine.drivers.linux.storage.workers import Workers
from engine.errors import DriverError

OVERLAY, VFS = "overlay2", "vfs"
_logger = logging.getLogger(__name__)


async def storage_driver(data_root: str, wanted: str) -> str:
    """wanted: "" for an automatic choice. Raises ConfigError."""
    try:
        begun = _begun_with(data_root)
        if begun and wanted not in ("", begun):
            raise ConfigError(f"storage-driver {wanted}: {data_root} has layers of {begun}; use another data-root")
        if begun:
            return begun
        chosen = wanted or await _what_works(data_root)
        if chosen == OVERLAY and wanted and (trouble := await _trouble_with_overlay(data_root)):
            raise ConfigError(f"storage-driver {OVERLAY}: not supported on the file system of {data_root}: {trouble}")
        _begin_with(data_root, chosen)
    except DriverError as error:
        raise ConfigError(error.message) from error
    return chosen


def _begun_with(data_root: str) -> str:
    with as_driver_error("storage driver"):
        try:
            with open(_mark(data_root), "rb") as file:
                found = file.read().strip().decode(errors="replace")
        except FileNotFoundError:
            found = ""
        if found in (OVERLAY, VFS):
            return found
        supposed = OVERLAY if os.path.isdir(Places(data_root).layers) else ""
        if found:
            _logger.error(
                "%s is damaged: assuming that the storage driver is %s", _mark(data_root), supposed or "not chosen yet"
            )
            with contextlib.suppress(FileNotFoundError):
                os.unlink(_mark(data_root))
        return supposed  # From a version before there was a choice.


def _begin_with(data_root: str, chosen: str) -> None:
    with as_driver_error("storage driver"), open(_mark(data_root), "w") as file:
        file.write(f"{chosen}\n")


async def _what_works(data_root: str) -> str:
    trouble = await _trouble_with_overlay(data_root)
    if not trouble:
        return OVERLAY
    _logger.warning(
        "cannot mount an overlay on %s (%s): using full copies for layers and containers (vfs)", data_root, trouble
    )
    return VFS


async def _trouble_with_overlay(data_root: str) -> str:
    """Return the reason why no overlay can be mounted on the data root, or ""."""
    places = Places(data_root)
    with as_driver_error("storage driver"):
        directory = places.new_temporary("probe")
        lower, upper, work = (f"{directory}/{name}" for name in ("lower", "upper", "work"))
        for path in (directory, lower, upper, work):
            os.mkdir(path, 0o700)
        os.mknod(f"{lower}/hidden")
    workers = Workers()
    try:
        await workers.run(
            "probe_overlay", {"merged": Overlay((lower,), upper, work), "upper": Bind(upper, writable=True)}
        )
    except SandboxError:
        raise
    except DriverError as error:
        return os.strerror(error.errno).lower()
    finally:
        await workers.launcher.retire(idle_s=0)
        places.discard(directory)
    return ""


def _mark(data_root: str) -> str:
    return f"{data_root}/storage-driver"
