"""Implements `Volumes` with volume plugins: the folder that a plugin provides is bound to the volume's `_data`.

The rest of the engine therefore treats such a volume like a local one with a device. The plugin sees one mount for the
whole engine. A marker next to `_data` is written before `Mount`, so that `Unmount` follows even after a crash.
"""

import contextlib
import errno
import hashlib
import os
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import override

import trio

from engine.aggregates.values.container.id_map import IdMap
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.volume.drivers import PLUGIN
from engine.drivers.interfaces.plugins import VOLUME, Answer, Plugin, PluginRefused, Plugins
from engine.drivers.linux import libc
from engine.drivers.linux.host import user_paths
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.paths import DataRootLayout
from engine.drivers.linux.storage.workers import Workers
from engine.drivers.linux.volume.local import MOUNT_TIMEOUT_S, LocalVolumes, is_mount_point, mount_on_top, unmount_all
from engine.drivers.linux.volume.options import mount_request
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import closing_fd, exists


class _Mounted(Answer, frozen=True):
    mountpoint: str = ""


class PluggedVolumes(LocalVolumes):
    """Local volumes, and those whose options name a plugin."""

    def __init__(
        self, layout: DataRootLayout, workers: Workers, id_map: IdMap | None, plugins: Plugins, engine_id: str
    ) -> None:
        super().__init__(layout, workers, id_map)
        self._plugins = plugins
        self._engine_id = engine_id
        self._plugin_locks: dict[VolumeName, trio.Lock] = {}

    @override
    async def create(
        self, name: VolumeName, options: Mapping[str, str], *, unless: Callable[[], bool] = lambda: False
    ) -> str:
        return await super().create(name, {} if PLUGIN in options else options, unless=unless)

    @override
    async def remove(self, name: VolumeName) -> None:
        await super().remove(name)
        self._plugin_locks.pop(name, None)

    @override
    async def mount(self, name: VolumeName, options: Mapping[str, str]) -> str:
        if PLUGIN not in options:
            return await super().mount(name, options)
        async with self._plugin_locks.setdefault(name, trio.Lock()):
            data = await self.create(name, options)
            is_mounted = is_mount_point(data)
            if is_mounted and not await user_paths.is_disconnected(data):
                return data
            plugin = await self._plugins.find(options[PLUGIN], VOLUME, patient=True)
            if is_mounted:
                with contextlib.suppress(PluginRefused):  # A plugin that has restarted may have forgotten the mount.
                    await self._plugins.call(plugin.name, "VolumeDriver.Unmount", self._request(name), Answer)
            with as_driver_error("mount volume"):
                had_marker = exists(self._marker(name))
                await on_disk(self._marker(name).touch)
            try:
                answer = await self._plugins.call(plugin.name, "VolumeDriver.Mount", self._request(name), _Mounted)
            except PluginRefused:
                if not had_marker:  # Plugins count mounts: an `Unmount` would take another user's.
                    await on_disk(self._marker(name).unlink, missing_ok=True)
                raise
            bind = partial(_bind_mountpoint, plugin, answer.mountpoint, data, replaces=is_mounted)
            await user_paths.run_apart(data, bind, MOUNT_TIMEOUT_S)
            return data

    @override
    async def unmount(
        self, name: VolumeName, options: Mapping[str, str], *, unless: Callable[[], bool] = lambda: False
    ) -> None:
        if PLUGIN not in options:
            return await super().unmount(name, options, unless=unless)
        async with self._plugin_locks.setdefault(name, trio.Lock()):
            if unless() or not exists(self._marker(name)):
                return None
            data = self._data(name)
            async with self._lock(name):
                with as_driver_error("unmount volume"):
                    await user_paths.run_apart(data, partial(unmount_all, data), MOUNT_TIMEOUT_S)
            try:
                await self._plugins.call(options[PLUGIN], "VolumeDriver.Unmount", self._request(name), Answer)
            except DriverError as error:
                if not error.retriable and error.kind is not ErrorKind.NOT_FOUND:
                    await on_disk(self._marker(name).unlink)  # the plugin has refused, and would do so again
                raise
            return await on_disk(self._marker(name).unlink)

    @override
    def has_mounted(self, name: VolumeName, options: Mapping[str, str]) -> bool:
        return exists(self._marker(name)) if PLUGIN in options else super().has_mounted(name, options)

    def _marker(self, name: VolumeName) -> Path:
        return Path(self._folder(name), "plugin-mount")

    def _request(self, name: VolumeName) -> dict[str, str]:
        return {"Name": name, "ID": hashlib.sha256(f"{self._engine_id}/{name}".encode()).hexdigest()}


def _bind(source: str) -> dict[str, str]:
    return {"type": "none", "device": source, "o": "rbind,rprivate"}


def _bind_mountpoint(plugin: Plugin, path: str, data: str, *, replaces: bool) -> None:
    """Bind the folder. A dead mount stays below, or a container that starts meanwhile could get the empty `_data`."""
    with opened_on_host(plugin, path) as source:
        request = mount_request(_bind(f"/proc/self/fd/{source}"))
        assert request is not None, "a bind has a device"
        if replaces:
            with as_driver_error(f"plugin {plugin.name}: mount volume"):
                os.statvfs(source)  # If it is dead too, each attempt would add a mount.
        if replaces or not is_mount_point(data):
            mount_on_top(request, data)


@contextlib.contextmanager
def opened_on_host(plugin: Plugin, path: str) -> Iterator[int]:
    """Open a path that a plugin named. Blocking.

    The path of a managed plugin is resolved inside its own folders. Callers use the descriptor, because the plugin can
    replace any name there by a symbolic link at any time.

    Yields:
        An O_PATH descriptor.
    Raises:
        DriverError: The path does not exist, or leads out of the plugin's folders.
    """
    try:
        fd = _open_in_folders(plugin, path)
    except OSError as error:
        message = f"plugin {plugin.name}: invalid mountpoint {path[:200]!r}: {os.strerror(error.errno or 0).lower()}"
        raise DriverError("mount volume", message, errno=error.errno or 0) from error
    with closing_fd(fd):
        yield fd


def _open_in_folders(plugin: Plugin, path: str) -> int:
    if not (path.startswith("/") and path.isprintable()):
        raise OSError(errno.EINVAL, "not an absolute path")
    if not plugin.folders:
        return os.open(path, os.O_PATH | os.O_CLOEXEC)
    for inside, outside in plugin.folders:
        if Path(path).is_relative_to(inside):
            with closing_fd(os.open(outside, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as folder:
                relative = os.fsencode(Path(path).relative_to(inside))
                return libc.openat2(folder, relative, os.O_PATH, resolve=libc.RESOLVE_BENEATH)
    raise OSError(errno.ENOENT, "not in a folder of the plugin")
