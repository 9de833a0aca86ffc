"""The resolver process: answers the DNS queries of containers, with or without an engine.

It inherits a connection to the engine that started it, and a bound socket on which later engines connect. It gives up
its privileges before it reads a query, so the engine passes it the sockets of containers. It exits when it has neither
an engine nor a sandbox to serve.
"""

import sys

if __name__ == "__main__":
    sys.set_lazy_imports_filter(lambda *_: False)  # Nothing can be imported after the confinement.

import contextlib
import encodings.idna  # noqa: F401 - dnslib needs this codec, and nothing can be imported after the confinement
import faulthandler
import logging
import os
import resource
import signal
import socket
from pathlib import Path
from typing import assert_never

import msgspec
import trio

from engine.drivers.linux.network.dns import resolver_protocol as protocol
from engine.drivers.linux.network.dns.lookup_filter import LookupFilter
from engine.drivers.linux.network.dns.server import DnsServer
from engine.drivers.linux.sandbox.cgroups import Cgroup
from engine.drivers.linux.sandbox.root import enter_empty_root
from engine.drivers.linux.supervisor.confinement.privileges import confine


class Resolver:
    """Applies the requests of one engine after the other to a `DnsServer`."""

    def __init__(self, listener: socket.socket, nursery: trio.Nursery, version: str) -> None:
        self._version = version
        self._listener = listener
        self._channel: socket.socket | None = None
        self._server = DnsServer(nursery, before_answer=self._apply_requests)
        self._is_retired = False

    async def run(self, channel: socket.socket | None) -> None:
        """Return when no further engine will be served. Sandboxes may still be completing their queries."""
        while channel is not None:
            with channel:
                await self._serve_engine(channel)
            self._server.drop_unwatched()
            channel = None if self._is_retired else await self._accept_while_needed()

    async def _serve_engine(self, channel: socket.socket) -> None:
        channel.setblocking(False)
        outbox = protocol.Outbox(channel)
        for sandbox in self._server.sandboxes.values():
            report = protocol.Serving(container_id=sandbox.container_id, netns_inode=sandbox.netns_inode)
            outbox.put(sandbox, report, (sandbox.udp.fileno(), sandbox.tcp.fileno()))
        outbox.put(protocol.Ready, protocol.Ready(version=self._version))
        # An engine that has died already may have left requests, which are still applied.
        with contextlib.closing(outbox), contextlib.suppress(ConnectionError):
            await outbox.flush()
        self._channel = channel
        while self._channel is not None:
            await trio.lowlevel.wait_readable(channel)
            self._apply_requests()

    async def _accept_while_needed(self) -> socket.socket | None:
        """Wait for the next engine. Return None if the last sandbox ends first."""

        async def cancel_when_idle() -> None:
            await self._server.wait_until_idle()
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel_when_idle)
            await trio.lowlevel.wait_readable(self._listener)
            nursery.cancel_scope.cancel()
        try:
            return self._listener.accept()[0]
        except BlockingIOError:
            return None

    def _apply_requests(self) -> None:
        """Apply all requests that have arrived.

        This also runs before each answer, so that a query sees every change that the engine made before it was sent.
        """
        while self._channel is not None:
            try:
                request, fds = protocol.receive_request(self._channel)
            except BlockingIOError:
                return
            except EOFError:
                self._channel = None
            except (OSError, msgspec.DecodeError) as error:
                sys.exit(f"an engine request was lost: {error}")  # The engine tells the next resolver everything.
            else:
                self._apply(self._channel, request, fds)

    def _apply(self, channel: socket.socket, request: protocol.Request, fds: list[int]) -> None:
        match request:
            case protocol.SetRecords():
                self._server.set_records(request)
            case protocol.Serve(egress=policy) if policy is not None:
                sockets = [socket.socket(fileno=fd) for fd in fds[:2]]
                self._server.serve(request, sockets, LookupFilter(policy, fds[2:]))
            case protocol.Serve():
                self._server.serve(request, [socket.socket(fileno=fd) for fd in fds])
            case protocol.Watch():
                self._server.watch(request.container_id, fds[0])
            case protocol.StopServing():
                self._server.stop_serving(request.container_id)
            case protocol.Ping():
                with contextlib.suppress(OSError):
                    protocol.send(channel, protocol.Ready(version=self._version, sequence=request.sequence))
            case protocol.Retire():
                self._is_retired = True
                self._server.retire()
            case _:
                assert_never(request)


async def _serve(listener: socket.socket, channel: socket.socket, version: str) -> None:
    async with trio.open_nursery() as nursery:
        with listener:
            await Resolver(listener, nursery, version).run(channel)


def _enter_sandbox(settings: protocol.Settings) -> None:
    cgroup = Cgroup(settings.hierarchies, settings.cgroup)
    cgroup.remove()
    with contextlib.suppress(FileExistsError):  # A retired resolver is still in it.
        cgroup.create(settings.memory_bytes, settings.processes)
    cgroup.join()
    _, open_files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files_max, open_files_max))
    resource.setrlimit(resource.RLIMIT_FSIZE, (protocol.LOG_BYTES_MAX, protocol.LOG_BYTES_MAX))
    enter_empty_root((), with_descriptors=False)
    confine(settings.confinement, ())


def main() -> None:
    """Run the resolver. Its only argument, the path of its socket, shows an administrator whose it is."""
    faulthandler.enable()
    with sys.stdin:
        settings = msgspec.json.decode(sys.stdin.read(), type=protocol.Settings)
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    Path("/proc/self/comm").write_text("ishmael-dns")
    # Process 1 of a PID namespace would ignore the signal.
    signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    listener = socket.socket(fileno=settings.listener_fd)
    channel = socket.socket(fileno=settings.channel_fd)
    listener.setblocking(False)
    listener.listen()  # Here and not in the engine, because SO_PEERCRED names the process that has called `listen`.
    _enter_sandbox(settings)
    trio.run(_serve, listener, channel, settings.version)


if __name__ == "__main__":
    main()
