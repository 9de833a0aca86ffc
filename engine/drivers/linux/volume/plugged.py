"""Port Volumes with volume plugins (VOL-10): the folder that a plugin provides is bound to the volume's `_data`.

All other parts therefore treat such a volume like a local one with a device. The plugin sees one mount for the whole
engine. A marker beside `_data` is written before `Mount`, so that `Unmount` follows even after a crash.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Mapping
from pathlib import Path

import trio

from engine.aggregates.values.id_map import IdMap
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.volume_drivers import PLUGIN
from engine.drivers.linux.storage.errors import as_port_error
from engine.drivers.linux.storage.paths import Places
from engine.drivers.linux.storage.workers import Workers
from engine.drivers.linux.volume.local import LocalVolumes, is_mount_point
from engine.drivers.ports.plugins import VOLUME, Answer, Plugin, PluginRefused, Plugins
from engine.errors import Fault, PortError


class _Mounted(Answer, frozen=True):
    mountpoint: str = ""


class PluggedVolumes(LocalVolumes):
    """Local volumes, and those whose options name a plugin."""

    def __init__(
        self, places: Places, workers: Workers, id_map: IdMap | None, plugins: Plugins, engine_id: str
    ) -> None:
        super().__init__(places, workers, id_map)
        self._plugins, self._engine_id = plugins, engine_id
        self._calling: dict[VolumeName, trio.Lock] = {}

    async def create(
        self, name: VolumeName, options: Mapping[str, str], *, unless: Callable[[], bool] = lambda: False
    ) -> str:
        return await super().create(name, {} if PLUGIN in options else options, unless=unless)

    async def remove(self, name: VolumeName) -> None:
        await super().remove(name)
        self._calling.pop(name, None)

    async def mount(self, name: VolumeName, options: Mapping[str, str]) -> str:
        if PLUGIN not in options:
            return await super().mount(name, options)
        async with self._calling.setdefault(name, trio.Lock()):
            data = await self.create(name, options)
            if is_mount_point(data):
                return data
            plugin = await self._plugins.find(options[PLUGIN], VOLUME, patient=True)
            with as_port_error("mount volume"):
                asked_before = self._marker(name).exists()
                self._marker(name).touch()
            try:
                answer = await self._plugins.call(plugin.name, "VolumeDriver.Mount", self._request(name), _Mounted)
            except PluginRefused:
                if not asked_before:  # Plugins count mounts: an `Unmount` would take another user's.
                    self._marker(name).unlink(missing_ok=True)
                raise
            source = await trio.to_thread.run_sync(
                on_host, plugin, answer.mountpoint, limiter=self._limiter, abandon_on_cancel=True
            )
            return await super().mount(name, _bind(source))

    async def unmount(
        self, name: VolumeName, options: Mapping[str, str], *, unless: Callable[[], bool] = lambda: False
    ) -> None:
        if PLUGIN not in options:
            return await super().unmount(name, options, unless=unless)
        async with self._calling.setdefault(name, trio.Lock()):
            if unless() or not self._marker(name).exists():
                return None
            await super().unmount(name, _bind(self._data(name)))
            try:
                await self._plugins.call(options[PLUGIN], "VolumeDriver.Unmount", self._request(name), Answer)
            except PortError as error:
                if not error.retriable and error.fault is not Fault.NOT_FOUND:
                    self._marker(name).unlink()  # the plugin has refused, and would do so again
                raise
            return self._marker(name).unlink()

    def _marker(self, name: VolumeName) -> Path:
        return Path(self._folder(name), "plugin-mount")

    def _request(self, name: VolumeName) -> dict[str, str]:
        return {"Name": name, "ID": hashlib.sha256(f"{self._engine_id}/{name}".encode()).hexdigest()}


def _bind(source: str) -> dict[str, str]:
    return {"type": "none", "device": source, "o": "rbind,rprivate"}


def on_host(plugin: Plugin, path: str) -> str:
    """Translate a plugin's path. That of a managed plugin must stay in its own folders. Blocking."""
    if path.startswith("/") and path.isprintable():
        for inside, outside in plugin.folders or (("/", "/"),):
            if Path(path).is_relative_to(inside):
                found = os.path.realpath(outside / Path(path).relative_to(inside))
                if Path(found).is_relative_to(os.path.realpath(outside)):
                    return found
                break
    raise PortError("mount volume", f"plugin {plugin.name}: invalid mountpoint {path[:200]!r}")
