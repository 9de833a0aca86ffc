"""The plugins of this host by name, and the handshake with each."""

import contextlib
import os
import ssl
from collections.abc import AsyncGenerator, Sequence

import trio
from msgspec.structs import replace

from engine.drivers.interfaces.plugins import Answer, Plugin, not_found
from engine.drivers.plugins import client
from engine.drivers.plugins.discovery import discover
from engine.lib.errors import DriverError, ErrorKind

PATIENCE_S = 15.0
_SCAN_S = 2.0
_POLL_S = 0.2


class _Manifest(Answer, frozen=True):
    implements: tuple[str, ...] = ()


class HostPlugins:
    """Implements `Plugins`. A plugin may take `patience_s` to appear, or to listen again."""

    def __init__(self, folders: Sequence[str], patience_s: float = PATIENCE_S) -> None:
        self._folders = folders
        self._patience_s = patience_s
        self._plugins: dict[str, Plugin] = {}
        self._tls: dict[str, ssl.SSLContext | None] = {}

    async def find(self, name: str, kind: str, *, patient: bool = False) -> Plugin:
        plugin = await self._activated(name, patient=patient)
        if kind not in plugin.kinds:
            message = f'plugin "{name}" does not provide "{kind}" capability'
            raise DriverError("find plugin", message, kind=ErrorKind.NOT_FOUND)
        return plugin

    async def call[A: Answer](self, name: str, method: str, request: object, answer: type[A]) -> A:
        plugin = await self._activated(name, patient=True)
        try:
            return await self._call(plugin, method, request, answer, self._patience_s)
        except DriverError as error:
            if error.retriable and not plugin.managed:
                self._plugins.pop(name, None)  # it may come back at another address
            raise

    async def stream(self, name: str, method: str, request: object) -> AsyncGenerator[bytes]:
        plugin = await self._activated(name, patient=False)
        async with contextlib.aclosing(client.stream(plugin, self._tls.get(name), method, request)) as parts:
            async for part in parts:
                yield part

    async def probe(self, name: str, timeout_s: float) -> str:
        with trio.move_on_after(timeout_s):
            try:
                plugin = await self._activated(name, patient=False)
                await client.post(plugin, self._tls.get(name), "Plugin.Activate", None, 0)
            except DriverError as error:
                if error.retriable and name in self._plugins and not self._plugins[name].managed:
                    del self._plugins[name]  # it may come back at another address
                return error.message
            return ""
        return f"no response within {timeout_s:.0f} seconds"

    def active(self, kind: str) -> tuple[str, ...]:
        return tuple(sorted({plugin.name for plugin in self._plugins.values() if kind in plugin.kinds}))

    async def available(self, kind: str) -> tuple[str, ...]:
        names: set[str] = set()
        for folder in self._folders:
            with contextlib.suppress(OSError):
                names.update(os.path.splitext(file)[0] for file in os.listdir(folder))
        self._plugins = {name: plugin for name, plugin in self._plugins.items() if plugin.managed or name in names}
        for name in sorted(names):
            with contextlib.suppress(DriverError), trio.move_on_after(_SCAN_S):
                await self._activated(name, patient=False)
        return self.active(kind)

    def register(self, name: str, plugin: Plugin | None) -> None:
        if plugin is None:
            self._plugins.pop(name, None)
        else:
            self._plugins[name] = plugin

    async def _activated(self, name: str, *, patient: bool) -> Plugin:
        deadline = trio.current_time() + (self._patience_s if patient else 0)
        while name not in self._plugins:
            if discovered := discover(name, self._folders):
                address, self._tls[name] = discovered
                plugin = Plugin(name=name, address=address)
                manifest = await self._call(plugin, "Plugin.Activate", None, _Manifest, deadline - trio.current_time())
                self._plugins[name] = replace(plugin, kinds=frozenset(map(str.lower, manifest.implements)))
            elif trio.current_time() < deadline:
                await trio.sleep(_POLL_S)
            else:
                raise not_found(name)
        return self._plugins[name]

    async def _call[A: Answer](
        self, plugin: Plugin, method: str, request: object, answer: type[A], patience_s: float
    ) -> A:
        status, body = await client.post(plugin, self._tls.get(plugin.name), method, request, patience_s)
        return client.decode(method, status, body, answer)
