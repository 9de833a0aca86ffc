"""Processes without a container: the RUN of a build step, with the runtime, the networks and the limits of containers.

Owns the environment of such a process, and its removal: the files in /etc, the attached output, the exit.
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

import msgspec
import trio

from engine.aggregates.decider import Cause
from engine.aggregates.values.container import etc_files
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.container.signals import SIGKILL
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.network.drivers import HOST
from engine.aggregates.values.network.endpoints import Endpoint
from engine.aggregates.values.network.subnet import DEFAULT_NETWORK
from engine.builder.solver.step_networks import FindGuests, StepNetworks
from engine.drivers.interfaces.runtime import Exit, Launch, LogSpec, RootFilesystem, Stdio
from engine.errors import DriverError
from engine.oci import spec as oci
from engine.operations.attached_output import run_attached
from engine.operations.container.networking.sandbox import ContainerNetwork
from engine.operations.container.oci_process import ProcessInput, process_spec
from engine.operations.context import EngineContext
from engine.rpc.http2 import ByteStream

DRAIN_S, END_S = 2.0, 10.0
HOSTNAME = "buildkitsandbox"
DEFAULTS = ("PATH=", "HOME=")
"""The default variables of a step; a container also has HOSTNAME."""
_FRAME_HEAD_BYTES, _READ_BYTES = 8, 1 << 16
_STDOUT = 1

Later = Callable[[str, Callable[[], Awaitable[object]]], None]
OnOutput = Callable[[int, bytes], None]
"""Receives output: 1 for stdout, 2 for stderr, and the bytes."""


class Run(msgspec.Struct, frozen=True, kw_only=True):
    """step_id: of the part that it writes. network: `host`, `none`, `container:ID` or a network's name. env: complete,
    with secrets. mounts: entries of an OCI spec, in the order of creation. host: limits and other settings of the
    process. talk: gets its stdin and stdout; only stderr is its output then."""

    step_id: str
    args: tuple[str, ...]
    env: tuple[str, ...]
    directory: str
    user: str
    hostname: str
    network: str
    rootfs: RootFilesystem
    mounts: tuple[Mapping[str, Any], ...] = ()
    can_write_etc: bool = False
    """Whether /etc/hosts, /etc/hostname and /etc/resolv.conf are writable. What is written is lost."""
    sources_fd: int = -1
    """See `Launch.sources_fd`."""
    extra_hosts: tuple[str, ...] = ()
    host: HostConfig = HostConfig()
    talk: Callable[[ByteStream], Awaitable[None]] | None = None


class StepProcesses:
    """`ended` must be called with the exits of processes that belong to no container. later: repeats failed work until
    it succeeds; takes a key and the work."""

    def __init__(self, context: EngineContext, later: Later, network: ContainerNetwork, guests: FindGuests) -> None:
        self.networks = StepNetworks(context, network, guests, self._now_or_later)
        self._context = context
        self._later = later
        self._drivers = context.drivers
        self._config = context.config
        self._host_profile = context.host_profile
        self._exits: dict[str, Exit] = {}
        self._waiting: dict[str, trio.Event] = {}

    @property
    def running(self) -> tuple[str, ...]:
        """The ids of steps whose processes run or are about to run."""
        return tuple(self._waiting)

    def ended(self, exited: Exit) -> bool:
        """Return whether it was a step's process."""
        event = self._waiting.get(exited.container_id)
        if event is None:
            return False
        self._exits[exited.container_id] = exited
        event.set()
        return True

    async def run(self, run: Run, on_output: OnOutput) -> Exit:
        """Run the process to its end; all of its output was passed on by then. Raises Rejected or DriverError if it did
        not start. If this is cancelled, the process is killed and removed."""
        self._waiting[run.step_id] = trio.Event()
        try:
            remapped = oci.is_remapped(run.host, self._host_profile.traits)
            namespace_owners = self._namespace_owners(run.network)
            sandbox = self.networks.sandbox(ContainerID(run.step_id), run.network, run.hostname, remapped=remapped)
            async with sandbox as (netns_fd, path, endpoints):
                spec = await self._spec(run, endpoints, path)
                launch = Launch(
                    container_id=run.step_id,
                    run=1,
                    spec=spec,
                    rootfs=run.rootfs,
                    stdio=Stdio(open_stdin=run.talk is not None, stdin_once=run.talk is not None),
                    log=LogSpec(driver="none"),
                    netns_fd=netns_fd,
                    namespace_owners=namespace_owners,
                    sources_fd=run.sources_fd,
                )
                return await run_attached(
                    self._drivers.streams,
                    launch.container_id,
                    partial(self._to_its_end, launch),
                    partial(self._listen, run, on_output),
                    stdin=run.talk is not None,
                    multiplexed=True,
                    drain_s=DRAIN_S,
                )
        finally:
            del self._waiting[run.step_id]
            self._exits.pop(run.step_id, None)
            with trio.CancelScope(shield=True):
                discard = partial(self._drivers.folders.discard, ContainerID(run.step_id))
                await self._now_or_later(f"folder {run.step_id}", discard)

    async def run_alone(self, run: Run, on_output: OnOutput, cause: Cause) -> Exit:
        """Like `run`, for a process that is no step: its address is allocated and released here."""
        execute, releases = self._context.application.execute, self.networks.releases(run.step_id, run.network)
        try:
            await execute(*self.networks.needs(run.step_id, run.network), cause=cause)
            return await self.run(run, on_output)
        finally:
            with trio.CancelScope(shield=True):
                await self._now_or_later(f"address {run.step_id}", partial(execute, *releases, cause=cause))

    def host_gateway(self) -> tuple[str, ...]:
        """Return the addresses for which `host-gateway` stands."""
        bridge = self._context.views.networks.named(DEFAULT_NETWORK)
        pools = bridge.settings.pools[:1] if bridge is not None else ()
        return self._config.host_gateway_ips or tuple(pool.gateway for pool in pools)

    async def _listen(self, run: Run, on_output: OnOutput, sock: trio.socket.SocketType) -> None:
        pipes = _Pipes(trio.SocketStream(sock), on_output)
        if run.talk is not None:
            await run.talk(pipes)
            with trio.move_on_after(DRAIN_S):
                await self._waiting[run.step_id].wait()
            if run.step_id not in self._exits:  # it has broken the protocol, and would wait for ever
                with contextlib.suppress(DriverError):
                    await self._drivers.runtime.signal(run.step_id, SIGKILL)
        while data := await pipes.receive_some(_READ_BYTES):
            on_output(_STDOUT, data)

    async def _now_or_later(self, key: str, work: Callable[[], Awaitable[object]]) -> None:
        """Run the work now, and repeat it later if it fails. Otherwise only the engine's next start would do it."""
        try:
            await work()
        except DriverError:
            self._later(key, work)

    # -- around the process --------------------------------------------------------------------------------------------

    def _namespace_owners(self, network_mode: str) -> dict[int, str]:
        if not network_mode.startswith("container:"):
            return {}
        owner = self._context.views.containers.find(network_mode.removeprefix("container:"))
        return {owner.pid: owner.container_id}

    async def _spec(self, run: Run, endpoints: tuple[Endpoint, ...], netns_path: str) -> dict[str, Any]:
        folder = await self._drivers.folders.write(ContainerID(run.step_id), self._etc(run, endpoints))
        cgroupns = self._config.default_cgroupns_mode or ("private" if self._host_profile.traits.cgroup_v2 else "host")
        given = ProcessInput(
            owner_id=run.step_id,
            config=ContainerConfig(
                cmd=run.args, working_dir=run.directory, hostname=run.hostname or HOSTNAME, user=run.user
            ),
            env=run.env,
            host=msgspec.structs.replace(run.host, cgroupns_mode=cgroupns),
            rootfs=run.rootfs,
            files={f"/etc/{name}": f"{folder}/{name}" for name in ("resolv.conf", "hostname", "hosts")},
            shared=oci.Shared(network=netns_path, host_network=run.network == HOST.name),
        )
        spec = await process_spec(self._context, given)
        names = {variable.partition("=")[0] for variable in run.env}
        own = [
            each for each in spec["process"]["env"] if each.startswith(DEFAULTS) and each.partition("=")[0] not in names
        ]
        spec["process"]["env"] = [*run.env, *own]
        for mount in spec["mounts"]:
            if mount["destination"] in given.files and not run.can_write_etc:
                mount["options"] = [*mount["options"], "ro"]
        spec["mounts"] += run.mounts
        return spec

    def _etc(self, run: Run, endpoints: tuple[Endpoint, ...]) -> dict[str, str]:
        is_served = self.networks.has_resolver(endpoints)
        conf = etc_files.override(
            self._host_profile.resolv_conf(reaches_loopback=is_served or run.network == HOST.name),
            dns=self._config.dns,
            search=self._config.dns_search,
            options=self._config.dns_opts,
        )
        if run.network == HOST.name:
            rendered = etc_files.for_host(conf)
        elif is_served:
            rendered = etc_files.for_embedded_resolver(conf)
        else:
            rendered = etc_files.for_default_bridge(conf, ipv6=any(each.ipv6_address for each in endpoints))
        hostname = run.hostname or HOSTNAME
        addresses = [endpoint.ipv4_address for endpoint in endpoints if endpoint.ipv4_address]
        return {
            "hostname": etc_files.hostname(hostname),
            "hosts": etc_files.hosts(
                hostname=hostname, addresses=addresses, extra_hosts=run.extra_hosts, host_gateway=self.host_gateway()
            ),
            "resolv.conf": rendered.text,
        }

    # -- the process itself --------------------------------------------------------------------------------------------

    async def _to_its_end(self, launch: Launch) -> Exit:
        runtime, step_id = self._drivers.runtime, launch.container_id
        has_started = True  # also if it is cancelled now, because the process may run then
        try:
            try:
                await runtime.start(launch)
            except DriverError as error:
                has_started = False
                if error.errno == errno.ENOEXEC:
                    hint = "a program for another platform needs an emulator on the host (qemu-user-static)"
                    raise DriverError("build", f"{error.message}: {hint}") from error
                raise
            await self._waiting[step_id].wait()
            with trio.move_on_after(DRAIN_S):
                await self._drivers.streams.drained(step_id, launch.run)
            return self._exits[step_id]
        finally:
            with trio.CancelScope(shield=True):
                if has_started and step_id not in self._exits:
                    with contextlib.suppress(DriverError), trio.move_on_after(END_S):
                        await runtime.signal(step_id, SIGKILL)
                        await self._waiting[step_id].wait()
                await self._now_or_later(f"process {step_id}", partial(runtime.forget, step_id, launch.run))


class _Pipes:
    """Stdin and stdout of a process as a ByteStream, over Docker's multiplexed stream. on_output: gets stderr."""

    def __init__(self, stream: trio.SocketStream, on_output: OnOutput) -> None:
        self._stream = stream
        self._on_output = on_output
        self._buffer = bytearray()

    async def send_all(self, data: bytes) -> None:
        await self._stream.send_all(data)

    async def receive_some(self, max_bytes: int) -> bytes:
        buffer = self._buffer
        while True:
            end = _FRAME_HEAD_BYTES + int.from_bytes(buffer[4:_FRAME_HEAD_BYTES], "big")
            if len(buffer) >= end:
                stream, data = buffer[0], bytes(buffer[_FRAME_HEAD_BYTES:end])
                del buffer[:end]
                if stream == _STDOUT and data:
                    return data
                self._on_output(stream, data)
                continue
            with contextlib.suppress(trio.BrokenResourceError):  # the process has ended without reading its input
                if more := await self._stream.receive_some(max_bytes):
                    buffer += more
                    continue
            return b""
