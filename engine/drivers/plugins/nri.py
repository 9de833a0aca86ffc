"""Starts NRI plugins, accepts their connections, and calls them.

A plugin registers, is configured, gets the list of containers, and is then asked about each new one. Source:
containerd/nri pkg/adaptation.
"""

import logging
import math
import os
import socket
import struct
import subprocess
from pathlib import Path

import trio
from google.protobuf.message import Message

from engine.config.daemon import NriConfig
from engine.drivers.interfaces.nri import Adjustment, Listing, NriContainer
from engine.drivers.plugins.nri_adjustments import Adjustments, described
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.errors import DriverError
from engine.lib.gocompat import regexp
from engine.lib.printable import printable
from engine.lib.rpc.proto import nri_pb2 as pb
from engine.lib.rpc.proto.ttrpc_pb2 import Request
from engine.lib.rpc.ttrpc import ANSWER_S, Connection, read
from engine.lib.sockets.accepting import accept_forever

logger = logging.getLogger("ishmael.nri")
REGISTRATION_S = 30
SERVICE = "nri.pkg.api.v1alpha1.Plugin"
CREATES, VALIDATES = 1 << 3, 1 << 13
"""Bits in `Configured.events`."""
_NAME = regexp.compile(r"[0-9]{2}-[A-Za-z0-9_.+-]{1,200}")


class _Plugin:
    """One plugin. Its name (`10-logger`) is "" until it registers, if it has connected by itself."""

    def __init__(self, stream: trio.abc.Stream, name: str = "", config: str = "") -> None:
        self.connection = Connection(stream)
        self.name = name
        self._config = config
        self.events = 0
        self.registered = trio.Event()
        self.settled = trio.Event()
        """Set when the plugin is ready, or has failed."""
        self.replaced = trio.Event()
        """Set when a later plugin with its name is ready."""

    def handle(self, request: Request) -> str:
        if request.method != "RegisterPlugin":
            return "not implemented"
        registration = read(request.payload, pb.Plugin)
        if not _NAME.fullmatch(name := self.name or f"{registration.index}-{registration.name}"):
            return "invalid plugin index or name"
        self.name = name
        self.registered.set()
        return ""

    async def call[M: Message](self, method: str, request: Message, kind: type[M]) -> M:
        return await self.connection.call(SERVICE, method, request, kind)

    async def validate(self, request: pb.Validate) -> None:
        verdict = await self.call("ValidateContainerAdjustment", request, pb.Validated)
        if verdict.rejects:
            raise DriverError("validate", f"rejected: {verdict.reason}")

    async def introduce(self, version: str, listing: Listing) -> None:
        configure = pb.Configure(
            config=self._config,
            runtime="docker",
            version=version,
            registration_ms=REGISTRATION_S * 1000,
            request_ms=ANSWER_S * 1000,
        )
        events = (await self.call("Configure", configure, pb.Configured)).events
        for pod, container in map(described, listing()):  # one by one, because messages have a limit
            request = pb.Synchronize(pods=(pod,), containers=(container,), more=True)
            await self.call("Synchronize", request, pb.Synchronized)
        if (await self.call("Synchronize", pb.Synchronize(), pb.Synchronized)).updates:
            raise DriverError("synchronize", "container updates during sync are not implemented")
        self.events = events or CREATES | VALIDATES
        self.settled.set()


class HostNriPlugins:
    """Implements `NriPlugins`, for an engine of this version."""

    def __init__(self, version: str) -> None:
        self._version = version
        self._plugins: list[_Plugin] = []

    async def accept(self, sock: socket.socket, listing: Listing) -> None:
        async with trio.open_nursery() as nursery:

            def begin(stream: trio.SocketStream) -> None:
                _, uid, _ = struct.unpack("3i", stream.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
                if uid == os.geteuid():
                    nursery.start_soon(self._serve, _Plugin(stream), listing, name="NRI plugin")
                else:
                    stream.socket.close()

            async with trio.SocketListener(trio.socket.from_stdlib_socket(sock.dup())) as listener:
                await accept_forever(listener, Bulkhead("NRI listener"), begin)

    async def run_installed(self, config: NriConfig, listing: Listing, task_status: trio.TaskStatus[None]) -> None:
        async with trio.open_nursery() as nursery:
            for program in sorted(map(Path, await trio.Path(config.plugin_path).glob("*"))):
                if _NAME.fullmatch(program.name) and os.access(program, os.X_OK):
                    await nursery.start(self._launch, program, Path(config.plugin_config_path), listing)
                else:
                    logger.warning("%s is not an executable with a name like 10-plugin", program)
            task_status.started()
            await trio.sleep_forever()

    async def adjust(self, container: NriContainer) -> Adjustment:
        plugins = sorted(self._plugins, key=lambda plugin: plugin.name)
        adjustments = Adjustments(container)
        try:
            for plugin in plugins:
                await plugin.settled.wait()
                if plugin.events & CREATES:
                    answer = await plugin.call("CreateContainer", adjustments.request(), pb.Created)
                    adjustments.add(pb.Plugin(index=plugin.name[:2], name=plugin.name[3:]), answer)
            for plugin in plugins:
                if plugin.events & VALIDATES:
                    await plugin.validate(adjustments.validation())
        except DriverError as error:
            raise DriverError("create", f"NRI plugin {plugin.name}: {printable(error.message[:1000])}") from error
        return adjustments.result()

    async def _launch(self, program: Path, configs: Path, listing: Listing, task_status: trio.TaskStatus[None]) -> None:
        index, _, base = program.name.partition("-")
        engine_end, plugin_end = trio.socket.socketpair()
        with engine_end, plugin_end:
            env = {"NRI_PLUGIN_IDX": index, "NRI_PLUGIN_NAME": base, "NRI_PLUGIN_SOCKET": str(plugin_end.fileno())}
            files = (configs / f"{name}.conf" for name in (program.name, base))
            try:
                config = next((file.read_text("utf-8") for file in files if file.exists()), "")
                os.set_blocking(plugin_end.fileno(), True)
                process = await trio.lowlevel.open_process(
                    [program], env=env, stdin=subprocess.DEVNULL, pass_fds=[plugin_end.fileno()]
                )
            except (OSError, UnicodeError) as error:
                logger.warning("cannot start the NRI plugin %s: %s", program.name, error)
                task_status.started()
                return
            plugin_end.close()
            plugin = _Plugin(trio.SocketStream(engine_end), program.name, config)
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._serve, plugin, listing, name=f"NRI plugin {plugin.name}")
                    await plugin.settled.wait()
                    task_status.started()
            finally:
                process.kill()
                with trio.move_on_after(ANSWER_S, shield=True):
                    await process.wait()

    async def _serve(self, plugin: _Plugin, listing: Listing) -> None:
        # A validator that has ended stays in the list, so that requests fail instead of passing unchecked.
        try:
            reason = await self._converse(plugin, listing)
            plugin.settled.set()
            if plugin.events & VALIDATES:
                logger.error("no container is created until the NRI plugin %s is back: %s", plugin.name, reason)
                await plugin.replaced.wait()
            else:
                logger.warning("containers are now created without the NRI plugin %s: %s", plugin.name, reason)
        finally:
            self._plugins = [other for other in self._plugins if other is not plugin]
            plugin.settled.set()

    async def _converse(self, plugin: _Plugin, listing: Listing) -> str:
        """Return why the plugin's connection has ended."""
        reason = "its connection has ended, or it has not registered in time"
        with Bulkhead("NRI plugin").contain():
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._admit, plugin, listing, nursery.cancel_scope, name="NRI registration")
                    await plugin.connection.receive(plugin.handle)
                    nursery.cancel_scope.cancel()
            except* DriverError as errors:
                reason = printable(str(errors.exceptions[0]))
        return reason

    async def _admit(self, plugin: _Plugin, listing: Listing, connection: trio.CancelScope) -> None:
        connection.relative_deadline = REGISTRATION_S
        await plugin.registered.wait()
        self._plugins.append(plugin)
        await plugin.introduce(self._version, listing)
        connection.deadline = math.inf
        for other in self._plugins[: self._plugins.index(plugin)]:
            if other.name == plugin.name:
                other.replaced.set()
