"""Implements `Resolver` on Linux: the engine's side of the resolver process.

Owns: the sockets at 127.0.0.11 inside sandboxes, the zones, and the lifetime of the process, which gets a copy of both.
The engine never reads a query. It keeps the sockets open, so queries wait in them while a resolver starts, and neither
a container's start nor a change of a zone waits for the process. See docs/internals/design/network.md.
"""

import contextlib
import errno
import ipaddress
import logging
import os
import socket
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio
from msgspec.structs import replace

from engine.aggregates.values.container.etc_files import RESOLVER_ADDRESS
from engine.aggregates.values.ids import ContainerID, NetworkID
from engine.drivers.interfaces.network import NO_NAMES, LinkAliases, NameRecord
from engine.drivers.linux.network.dns import resolver_process
from engine.drivers.linux.network.dns import resolver_protocol as protocol
from engine.drivers.linux.network.dns.redirect import add_iptables_rules, redirect
from engine.drivers.linux.network.dns.resolver_process import CONNECTION_ERRORS, ResolverProcess, SandboxSockets
from engine.drivers.linux.network.egress_filter import LinuxEgressFilter
from engine.drivers.linux.network.kernel import Kernel
from engine.drivers.linux.network.netlink import links, transport
from engine.drivers.linux.supervisor.kernel import pidfd_open
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.errors import DriverError

logger = logging.getLogger("ishmael.resolver")

CHECK_INTERVAL_S = 10.0
IDLE_S = 60.0
"""A resolver without sandboxes stays this long, so that a series of short containers starts only one."""
_RESTART_DELAY_S_MIN, _RESTART_DELAY_S_MAX = 0.05, 5.0
_MISSED_PINGS_MAX = 3
_PORT = 53
_EPHEMERAL_PORTS = range(32768, 61000)
_UPSTREAMS_MAX = 3
_UPSTREAM_SOCKETS = (socket.SOCK_DGRAM,) * 32 + (socket.SOCK_STREAM,) * 4
"""The sockets for each upstream that is queried from inside a sandbox, where the resolver may not open any."""
_TCP_BUFFER_BYTES = 16384
"""The size is fixed, because the kernel would let each buffer grow to megabytes, at the resolver's expense."""


@dataclass(eq=False)
class _Sandbox:
    """What a new resolver must be told about a sandbox.

    Attributes:
        netns_fd: Open once upstreams have been queried from inside.
        pidfd: A pidfd of the container's first process, once it runs.
    """

    sockets: SandboxSockets
    request: protocol.Serve
    netns_fd: int | None = None
    pidfd: int | None = None

    def close(self) -> None:
        self.sockets.close()
        protocol.close_all(fd for fd in (self.netns_fd, self.pidfd) if fd is not None)


class _Ports(NamedTuple):
    """The ports of a sandbox's resolver. The next sandbox requests the same ones, so that redirect.py's cache hits."""

    udp: int
    tcp: int


class LinuxResolver:
    """Implements `Resolver`."""

    def __init__(self, kernel: Kernel, exec_root: Path, egress: LinuxEgressFilter) -> None:
        self._kernel = kernel
        self._egress = egress
        self._exec_root = exec_root
        self._records: dict[tuple[NetworkID, bool], protocol.SetRecords] = {}
        self._sandboxes: dict[ContainerID, _Sandbox] = {}
        self._unclaimed: dict[ContainerID, SandboxSockets] = {}
        """The sockets that an earlier engine has opened, until recovery claims or releases them."""
        self._process: ResolverProcess | None = None
        self._is_needed = trio.Event()
        self._last_used_at = 0.0
        self._bulkhead = Bulkhead("resolver")
        self._ports = _Ports(0, 0)

    async def serve(
        self,
        container_id: ContainerID,
        netns_fd: int | None,
        networks: Sequence[NetworkID],
        upstreams: Sequence[str],
        links: LinkAliases = NO_NAMES,
        *,
        inside: bool = False,
        address: str = RESOLVER_ADDRESS,
        shows_rules: bool = False,
    ) -> None:
        policy = self._egress.policy_of(container_id)
        inside = inside and policy is None  # The container itself must not reach a name server.
        try:
            inode = self._sandboxes[container_id].request.netns_inode if netns_fd is None else os.fstat(netns_fd).st_ino
            request = protocol.Serve(
                container_id=container_id,
                netns_inode=inode,
                networks={network_id: self._kernel.network_names.get(network_id, "") for network_id in networks},
                links=links,
                upstreams=tuple(map(_with_numeric_zone, upstreams[:_UPSTREAMS_MAX])),
                inside=inside,
                egress=policy,
            )
            sandbox = self._sandboxes.get(container_id)
            if sandbox is None:
                assert netns_fd is not None, "the first call has the namespace"
                sockets = self._claim(request) or await self._open(request, netns_fd, address, shows_rules=shows_rules)
                sandbox = self._sandboxes[container_id] = _Sandbox(sockets, request)
            if inside and sandbox.netns_fd is None:
                assert netns_fd is not None, "`inside` is the same in every call"
                sandbox.netns_fd = os.dup(netns_fd)
            sandbox.request = request
            self._is_needed.set()
            await self._send_sandbox(sandbox)
        except OSError as error:
            message = f"cannot start the resolver of container {container_id}: {error.strerror}"
            raise DriverError("serve", message, errno=error.errno or 0) from error

    def is_serving(self, container_id: ContainerID) -> bool:
        return container_id in self._sandboxes

    async def settle(self) -> None:
        process = self._process
        if self._sandboxes and process is not None:
            has_replied = await process.ping(resolver_process.REPLY_TIMEOUT_S)
            # One of another version is about to be replaced, and may not have understood.
            if not has_replied or process.version != self._kernel.options.resolver_build:
                raise DriverError("serve", "the resolver has not confirmed the change", retriable=True)

    async def set_upstreams(self, container_id: ContainerID, upstreams: Sequence[str]) -> None:
        sandbox = self._sandboxes.get(container_id)
        addresses = tuple(map(_with_numeric_zone, upstreams[:_UPSTREAMS_MAX]))
        if sandbox is not None and sandbox.request.upstreams != addresses:
            sandbox.request = replace(sandbox.request, upstreams=addresses)
            await self._send_sandbox(sandbox)

    def watch(self, container_id: ContainerID, pid: int) -> None:
        sandbox = self._sandboxes.get(container_id)
        if sandbox is None or sandbox.pidfd is not None:
            return
        try:
            sandbox.pidfd = pidfd_open(pid)
        except ProcessLookupError:
            return
        except OSError as error:
            logger.warning("container %s will resolve names only while this engine runs: %s", container_id, error)
        self._send_watch(sandbox)

    async def stop_serving(self, container_id: ContainerID) -> None:
        sandbox = self._sandboxes.pop(container_id, None) or self._unclaimed.pop(container_id, None)
        if sandbox is not None:
            sandbox.close()
            self._last_used_at = trio.current_time()
            self._send((protocol.Serve, container_id), protocol.StopServing(container_id=container_id))

    async def release_unclaimed(self) -> None:
        for container_id in list(self._unclaimed):
            await self.stop_serving(container_id)

    async def is_responsive(self, timeout_s: float) -> bool:
        for _ in range(2):  # The first attempt may fall between two processes.
            if not self._sandboxes:
                return True
            if self._process is None:
                await trio.sleep(timeout_s / 2)
            elif await self._process.ping(timeout_s / 2):
                return True
        return not self._sandboxes

    def publish(self, network_id: NetworkID, records: Sequence[NameRecord], *, remote: bool = False) -> None:
        request = protocol.SetRecords(network_id=network_id, remote=remote, records=tuple(records))
        key = (network_id, remote)
        if self._records.get(key) == request:
            return
        if records:
            self._records[key] = request
        else:
            self._records.pop(key, None)
        self._send(key, request)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep a resolver running while a sandbox needs one, until cancelled. It stays if containers still run then."""
        try:
            await self._take_over()
            task_status.started()
            await self._bulkhead.supervise(self._keep_running)
        finally:
            containers_run = any(sandbox.pidfd is not None for sandbox in self._sandboxes.values())
            if containers_run or self._unclaimed:
                self._detach()
            else:
                await self._kill()
            for sandbox in self._sandboxes.values():
                sandbox.close()
            for sockets in self._unclaimed.values():
                sockets.close()
            self._sandboxes.clear()
            self._unclaimed.clear()

    async def _take_over(self) -> None:
        self._process = resolver_process.connect(self._exec_root)
        if self._process is not None:
            try:
                self._unclaimed = await self._process.receive_sandboxes()
            except CONNECTION_ERRORS as error:
                logger.warning("the resolver of the previous engine is replaced: %r", error)
                await self._kill()

    async def _keep_running(self) -> None:
        delay_s = _RESTART_DELAY_S_MIN
        while True:
            while self._process is None and not self._sandboxes:
                self._is_needed = trio.Event()
                await self._is_needed.wait()
            started_at = trio.current_time()
            try:
                await self._supervise()
            except* CONNECTION_ERRORS as errors:
                log = resolver_process.log_path(self._exec_root)
                logger.warning("the resolver has failed and is restarted (see %s): %r", log, errors.exceptions[0])
            except* Exception as errors:
                self._bulkhead.report(errors)
            await self._kill()
            has_run_long = trio.current_time() - started_at > CHECK_INTERVAL_S
            delay_s = _RESTART_DELAY_S_MIN if has_run_long else min(2 * delay_s, _RESTART_DELAY_S_MAX)
            await trio.sleep(delay_s)

    async def _supervise(self) -> None:
        """Start a resolver if there is none, and return after ending it because it is idle or of another version."""
        process = self._process
        if process is None:
            process = self._process = resolver_process.start(self._exec_root, self._kernel.options.resolver_build)
            await self._send_everything()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(process.outbox.run, name="resolver-outbox")
            nursery.start_soon(process.receive_replies, name="resolver-replies")
            await self._monitor(process)
            nursery.cancel_scope.cancel()
        if not self._sandboxes:
            await self._kill()
        else:
            process.outbox.put(protocol.Retire, protocol.Retire())
            with trio.fail_after(resolver_process.REPLY_TIMEOUT_S):
                await process.outbox.flush()
            self._detach()

    async def _monitor(self, process: ResolverProcess) -> None:
        """Return when the process should end.

        A resolver of another version stays for one interval, in which a node of a swarm restores its remote names.

        Raises:
            TimeoutError: It hangs. One missed ping is not enough, because the engine itself may have been stalled.
        """
        missed_pings = 0
        while missed_pings < _MISSED_PINGS_MAX:
            await trio.sleep(CHECK_INTERVAL_S)
            is_outdated = process.version not in (None, self._kernel.options.resolver_build)
            if self._is_idle() or (is_outdated and not self._unclaimed):
                return
            missed_pings = 0 if await process.ping(CHECK_INTERVAL_S) else missed_pings + 1
        raise TimeoutError("the process does not respond")

    def _is_idle(self) -> bool:
        return not self._sandboxes and not self._unclaimed and trio.current_time() - self._last_used_at >= IDLE_S

    async def _kill(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            await process.kill()
        resolver_process.clean_up(self._exec_root)

    def _detach(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.detach()

    def _claim(self, request: protocol.Serve) -> SandboxSockets | None:
        """Return the sockets that an earlier engine has opened in this namespace. New ones would lose queries."""
        sockets = self._unclaimed.pop(request.container_id, None)
        if sockets is not None and sockets.netns_inode != request.netns_inode:
            sockets.close()
            return None
        return sockets

    async def _open(self, request: protocol.Serve, netns_fd: int, address: str, *, shows_rules: bool) -> SandboxSockets:
        # The container may keep a copy of rules that it sees, so a later engine must choose the same ports.
        own_port = _EPHEMERAL_PORTS[zlib.crc32(request.container_id.encode()) % len(_EPHEMERAL_PORTS)]
        ports = _Ports(own_port, own_port) if shows_rules else self._ports
        open_sockets = partial(_open_sockets, address, ports, shows_rules=shows_rules)
        udp, tcp = await self._kernel.links.call(open_sockets, netns_fd=netns_fd)
        if not shows_rules:
            self._ports = _Ports(udp.getsockname()[1], tcp.getsockname()[1])
        return SandboxSockets(request.netns_inode, udp.detach(), tcp.detach())

    async def _send_everything(self) -> None:
        # The zones come first, so that no query for a container's name is forwarded.
        for key, request in self._records.items():
            self._send(key, request)
        for container_id in list(self._sandboxes):
            if sandbox := self._sandboxes.get(container_id):
                await self._send_sandbox(sandbox)

    async def _send_sandbox(self, sandbox: _Sandbox) -> None:
        request = sandbox.request
        if self._process is None:
            return
        with contextlib.ExitStack() as stack:
            extra_fds: list[int] = []
            if request.inside and sandbox.netns_fd is not None:
                netns_fd = os.dup(sandbox.netns_fd)  # The sandbox may be closed while the job waits for its thread.
                stack.callback(os.close, netns_fd)
                open_all = partial(_open_upstream_sockets, request.upstreams, stack)
                extra_fds = await self._kernel.names.call(open_all, netns_fd=netns_fd)
            elif request.egress is not None:
                extra_fds = self._egress.open_for_resolver(request.container_id, stack)
            if self._sandboxes.get(request.container_id) is sandbox and sandbox.request is request:
                fds = (sandbox.sockets.udp_fd, sandbox.sockets.tcp_fd, *extra_fds)
                self._send((protocol.Serve, request.container_id), request, fds)
                self._send_watch(sandbox)

    def _send_watch(self, sandbox: _Sandbox) -> None:
        container_id = sandbox.request.container_id
        if sandbox.pidfd is not None:
            self._send((protocol.Watch, container_id), protocol.Watch(container_id=container_id), (sandbox.pidfd,))

    def _send(self, key: tuple[object, object], request: protocol.Request, fds: Sequence[int] = ()) -> None:
        """Without a process nothing is sent, because the next one is told everything."""
        if self._process is not None:
            self._process.outbox.put(key, request, fds)


def _with_numeric_zone(upstream: str) -> str:
    """Turn `fe80::1%eth0` into `fe80::1%2`, because the resolver may not look up interfaces."""
    address, _, zone = upstream.partition("%")
    try:
        return f"{address}%{socket.if_nametoindex(zone)}" if zone else upstream
    except OSError:
        return upstream


def _open_upstream_sockets(upstreams: Sequence[str], stack: contextlib.ExitStack) -> list[int]:
    """Open the sockets for `Serve` in the calling thread's namespace. `stack` closes them."""
    # On a kernel without IPv6, such an upstream gets sockets with which every query fails at once.
    has_ipv6 = os.path.exists("/proc/sys/net/ipv6")
    families = [socket.AF_INET6 if ":" in upstream and has_ipv6 else socket.AF_INET for upstream in upstreams]
    return [
        stack.enter_context(socket.socket(family, kind)).fileno() for family in families for kind in _UPSTREAM_SOCKETS
    ]


def _open_sockets(address: str, ports: _Ports, *, shows_rules: bool) -> tuple[socket.socket, socket.socket]:
    """Open the sockets inside the namespace, on the link thread. `ports` are used if they are free; 0 means any."""
    if not ipaddress.ip_address(address).is_loopback:
        with transport.open_socket(transport.ROUTE) as route:
            if (address, 32) not in links.addresses_of(route, loopback := links.index_of(route, "lo")):
                transport.transact(route, [links.new_address(loopback, address, 32)])
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    tcp = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    try:
        for sock, port in ((udp, ports.udp), (tcp, ports.tcp)):
            sock.setblocking(False)
            try:
                sock.bind((address, port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                sock.bind((address, 0))
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            tcp.setsockopt(socket.SOL_SOCKET, option, _TCP_BUFFER_BYTES)
        tcp.listen(64)
        with transport.open_socket(transport.NETFILTER) as netfilter:
            redirect(netfilter, address, _PORT, udp=udp.getsockname()[1], tcp=tcp.getsockname()[1])
            try:
                if shows_rules:
                    add_iptables_rules(netfilter, address, _PORT, udp=udp.getsockname()[1], tcp=tcp.getsockname()[1])
            except transport.NetlinkError as error:
                logger.warning(
                    "nodes of kind and k3d will have no DNS: the kernel lacks nft_compat or xt_nat: %s", error
                )
    except OSError:
        udp.close()
        tcp.close()
        raise
    return udp, tcp
