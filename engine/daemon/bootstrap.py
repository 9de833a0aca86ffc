"""The composition root: the only module that names concrete drivers.

It chooses the drivers, and the order in which roots, sockets and the engine are opened. Large parts that many engines
never use are imported lazily here, and handed on as factories. daemon/engine.py builds an engine from the
drivers, daemon/process.py handles signals, and daemon/host_facts.py reads the host.
"""

import functools
import logging
import os
import resource
import signal
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from engine.aggregates.container.rules import check_cgroup_parent
from engine.aggregates.values.container.id_map import IdMap
from engine.aggregates.values.container.selinux import SecurityLabels
from engine.aggregates.values.drift import Outcome
from engine.aggregates.values.ids import short
from engine.api.http.listener import READER_LIMITS, serve_api
from engine.config import proxies, rootless
from engine.config.authorization import names_containers
from engine.config.daemon import ConfigError, DaemonConfig, accepted_mark, split_host
from engine.daemon import memory, process, reload_outcome, roots, systemd
from engine.daemon.engine import Engine
from engine.daemon.host_facts import read_host_profile
from engine.daemon.listeners import (
    check_exposure,
    close_listeners,
    metrics_listeners,
    open_listeners,
    restricted_listeners,
    socket_files,
)
from engine.daemon.reactors import Loaders
from engine.daemon.stalls import StallReporter
from engine.daemon.start_errors import explained
from engine.drivers.interfaces.dockerfiles import Dockerfiles
from engine.drivers.interfaces.drivers import Drivers
from engine.drivers.interfaces.host import HostFacts
from engine.drivers.linux.builds import resolver_build
from engine.drivers.linux.diagnostics import requirements
from engine.drivers.linux.diagnostics.facts import LinuxHost
from engine.drivers.linux.diagnostics.mounts import LinuxMountInspector
from engine.drivers.linux.diagnostics.trash import LinuxTrashInspector
from engine.drivers.linux.host import apparmor, user_namespaces, user_paths
from engine.drivers.linux.host.boot import boot_id
from engine.drivers.linux.host.cgroups import HostFacts as CgroupFacts
from engine.drivers.linux.host.cgroups import discover
from engine.drivers.linux.host.devices import LinuxHostDevices
from engine.drivers.linux.host.explainer import ReplayExplainer
from engine.drivers.linux.host.file_watcher import LinuxFileWatcher
from engine.drivers.linux.host.inotify import Watches, watches
from engine.drivers.linux.host.process_table import ProcessTable
from engine.drivers.linux.host.selinux import usual_labels
from engine.drivers.linux.logging.reading import FileLogs
from engine.drivers.linux.logging.table import LOG_DRIVERS
from engine.drivers.linux.network.driver import LinuxNetworking
from engine.drivers.linux.network.firewall.ruleset import Policy
from engine.drivers.linux.network.kernel import NetworkingOptions, has_ipv6
from engine.drivers.linux.network.table import NETWORK_DRIVERS
from engine.drivers.linux.network.uplink import Uplink
from engine.drivers.linux.peers import TlsNetwork
from engine.drivers.linux.runtime.checkpoints import LinuxCheckpoints
from engine.drivers.linux.runtime.clients import LinuxClientIdentifier
from engine.drivers.linux.runtime.connection import Connection
from engine.drivers.linux.runtime.driver import LinuxRuntime
from engine.drivers.linux.runtime.kept_listeners import take_kept_listeners
from engine.drivers.linux.runtime.meter import LinuxMeter
from engine.drivers.linux.runtime.users import LinuxIdentities
from engine.drivers.linux.signatures.verifier import SandboxedVerifier
from engine.drivers.linux.storage import quota
from engine.drivers.linux.storage.container.folders import LinuxContainerFolders
from engine.drivers.linux.storage.disks import LinuxDisks
from engine.drivers.linux.storage.driver_choice import storage_driver
from engine.drivers.linux.storage.git import LinuxRepositories
from engine.drivers.linux.storage.plugin_files import LinuxPluginFiles
from engine.drivers.linux.storage.store import LinuxStorage
from engine.drivers.linux.supervisor.cgroups import prepare_parent, vacate
from engine.drivers.linux.supervisor.kernel import memfd_create
from engine.drivers.linux.volume.host_paths import LinuxHostPaths
from engine.drivers.linux.volume.plugged import PluggedVolumes
from engine.drivers.linux.volume.snapshots import LinuxSnapshotFiles
from engine.drivers.linux.volume.table import VOLUME_DRIVERS
from engine.drivers.plugins.catalog import HostPlugins
from engine.drivers.plugins.networks import RemoteNetworks
from engine.drivers.registry.client import RegistryClient
from engine.drivers.registry.policy import RegistryPolicy
from engine.formats.oci.spec import DEFAULT_CGROUP_PARENT
from engine.lib.clock import SystemClock
from engine.lib.concurrency.background import cancelled_at_exit, running_service
from engine.lib.concurrency.bulkhead import Bulkhead, run_forever
from engine.lib.concurrency.waiting import until_first
from engine.lib.entropy import SystemEntropy
from engine.lib.errors import Rejected
from engine.lib.files import closing_fd
from engine.operations.refusals import Refusals
from engine.planning.host_profile import HostProfile
from engine.reactors.recovery.strays import kill_and_wait
from engine.version import ENGINE_VERSION
lazy from engine.api.http.tls import TlsTerminator
lazy from engine.api.restricted.grants import check_sockets
lazy from engine.api.restricted.guard import LIMITS, Guard
lazy from engine.daemon.monitoring.metrics import Metrics
lazy from engine.daemon.monitoring.traces import Tracer
lazy from engine.drivers.interfaces.swarm import SwarmDrivers
lazy from engine.drivers.linux.dockerfiles.driver import SandboxedDockerfiles
lazy from engine.drivers.linux.volume.csi import CsiStorage
lazy from engine.drivers.linux.volume.memory_files import LinuxMemoryFiles
lazy from engine.drivers.plugins.nri import HostNriPlugins
lazy from engine.swarm.node.membership import Membership

if TYPE_CHECKING:
    from engine.builder.facade import Builder
    from engine.drivers.interfaces.nri import NriPlugins

logger = logging.getLogger("ishmael")
GRACE_S = 1.0
"""The time for requests in progress when the engine stops; streams that follow would not end by themselves."""
RESPONSE_GRACE_S = 15.0
"""The further time for responses that have not begun, if systemd keeps the socket: then a restart loses no request."""
_serve_readers = partial(serve_api, grace_s=0, limits=READER_LIMITS)
SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1)


async def run(config: DaemonConfig, reread: Callable[[], DaemonConfig]) -> None:
    """Run an engine until SIGTERM or SIGINT.

    SIGHUP reloads the configuration, and SIGUSR1 writes the stacks of all tasks to a file. To replace the supervisor,
    the engine shuts down and another one boots in this process.

    Args:
        config: The configuration at the start.
        reread: Reads the configuration again, for a reload.

    Raises:
        ConfigError: The engine cannot start.
    """
    proxies.export(config, os.environ)
    initial_config = config
    _check_restricted_sockets(config)
    tls = _load_tls(config)
    config, id_map = _prepare(config)
    if not config.rootless:
        for line in requirements.advice():
            logger.warning(line)
    if config.cgroup_driver != "none":
        _check_cgroups(discover())
    # Roots and sockets come first: if another engine has them, nothing may have been changed before.
    async with AsyncExitStack() as stack:
        signals = stack.enter_context(trio.open_signal_receiver(*SIGNALS))
        outcomes = reload_outcome.Publisher(stack.enter_context(closing_fd(memfd_create(reload_outcome.NAME))))
        with explained():
            await stack.enter_async_context(_lock_roots(config, id_map))
        metrics = stack.enter_context(metrics_listeners(config))
        _prepare_cgroups(config)
        sockets = open_listeners(config.hosts, group=config.group)
        try:
            check_exposure(sockets, config)
            config = replace(config, storage_driver=await storage_driver(config.data_root, config.storage_driver))
            async with _restricted_sockets(config, sockets) as restricted, cancelled_at_exit() as nursery:
                stalls = StallReporter()
                while True:
                    async with _running_engine(config, id_map, tuple(sock.fileno() for sock in restricted)) as engine:
                        memory.settle()
                        await engine.until_booted()
                        stalls.start()
                        reload = partial(process.reload, engine, initial_config, reread, tls, outcomes)
                        if await _serve(engine, sockets, restricted, metrics, tls, signals, reload):
                            close_listeners(sockets)
                            await _stop_containers_unless_they_stay(engine, signals)
                            return
                        # The sockets stay open, so that clients wait for the next engine.
                        run_forever(nursery, "watchdog between engines", systemd.feed_watchdog)
                        await engine.replace_supervisor()
                        config = engine.config
        finally:
            close_listeners(sockets)


async def _stop_containers_unless_they_stay(engine: Engine, signals: AsyncIterator[int]) -> None:
    config = engine.config
    # Nothing outlives the host, and systemd would end all containers at once.
    if not engine.damage and (not config.live_restore or await systemd.is_host_stopping(is_rootless=config.rootless)):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(process.exit_on_third_signal, signals)
            nursery.start_soon(systemd.extend_stop_timeout)
            await engine.stop_containers()
            nursery.cancel_scope.cancel()


def _check_restricted_sockets(config: DaemonConfig) -> None:
    """Raise ConfigError if an entry of `config.sockets` has invalid actions."""
    if config.sockets:
        check_sockets(config.sockets)


@asynccontextmanager
async def _restricted_sockets(
    config: DaemonConfig, unrestricted: Sequence[socket.socket]
) -> AsyncIterator[Sequence[socket.socket]]:
    """Open `config.sockets`. That must precede the start of containers, which mount their files."""
    kept = await take_kept_listeners(config.exec_root) if config.sockets else []
    with restricted_listeners(config, kept, unrestricted) as sockets:
        yield sockets


async def _serve_restricted(engine: Engine, sockets: Sequence[socket.socket], nursery: trio.Nursery) -> None:
    """Start to serve `config.sockets`. Together, their connections get at most an eighth of the descriptors."""
    if not sockets:
        return
    share = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // (8 * len(sockets))
    limits = replace(LIMITS, connections=min(LIMITS.connections, share))
    for entry, sock in zip(engine.config.sockets, sockets, strict=True):
        guard = Guard(entry, Refusals(engine.store))
        await nursery.start(partial(serve_api, grace_s=GRACE_S, limits=limits, restriction=guard), engine.app, [sock])


async def _serve(
    engine: Engine,
    sockets: Sequence[socket.socket],
    restricted: Sequence[socket.socket],
    metrics: Sequence[socket.socket],
    tls: TlsTerminator | None,
    signals: AsyncIterator[int],
    reload: Callable[[], Awaitable[None]],
) -> bool:
    """Serve the API. Return True when a signal says to stop, and False when the supervisor is to be replaced."""
    if engine.is_replacing_supervisor:
        return False
    is_stopping = False

    async def handle_signals() -> None:
        nonlocal is_stopping
        await Bulkhead("signals").supervise(partial(process.handle_signals, signals, reload, config.exec_root))
        is_stopping = True
        systemd.notify(systemd.STOPPING)

    config = engine.config
    async with trio.open_nursery() as nursery:
        answer_s = RESPONSE_GRACE_S if any(host.startswith("fd://") for host in config.hosts) else 0.0
        serve = partial(
            serve_api,
            grace_s=GRACE_S,
            answer_s=answer_s,
            tls=tls,
            has_container_rules=lambda: names_containers(engine.config.authorization_rules),
        )
        await nursery.start(serve, engine.app, sockets)
        await _serve_restricted(engine, restricted, nursery)
        if metrics:
            metrics_app = engine.metrics_app(Metrics)
            # Other hosts may know this one by any name. On loopback, a foreign name is that of a web page.
            metrics_app.any_host_name = not any(ip_address(sock.getsockname()[0]).is_loopback for sock in metrics)
            await nursery.start(_serve_readers, metrics_app, metrics)
        run_forever(nursery, "metrics for plugins", partial(_serve_collectors, engine))
        logger.info("API listens on %s", ", ".join(config.hosts))
        systemd.notify(systemd.READY)
        watch = partial(engine.watch_conditions, lambda: tls.validities if tls else {}, socket_files(sockets))
        nursery.start_soon(watch, name="conditions")
        run_forever(nursery, "disk alarm", engine.report_full_disk)
        run_forever(nursery, "memory", memory.tidy)
        run_forever(nursery, "watchdog", systemd.feed_watchdog)
        await until_first(handle_signals, partial(Bulkhead("upgrade").supervise, engine.until_replacement_is_requested))
        engine.leave_clients_attached()
        nursery.cancel_scope.cancel()
    return is_stopping


async def _serve_collectors(engine: Engine) -> None:
    listener = await engine.wait_for_metrics_plugin()
    await _serve_readers(engine.metrics_app(Metrics), [listener])


def _prepare(config: DaemonConfig) -> tuple[DaemonConfig, IdMap | None]:
    """Prepare the process, check the host, and adapt the configuration to it. Raises ConfigError."""
    process.prepare_process()
    check_requirements(config)
    return remapped(with_cgroup_driver(config, LinuxHost().facts()))


def _prepare_cgroups(config: DaemonConfig) -> None:
    """Prepare the parent of containers on cgroup v2, unless systemd does. Its files tell which limits are supported."""
    if config.cgroup_driver == "cgroupfs" and (cgroups := discover()).version == 2:
        with explained():
            vacate(cgroups.unified)
            prepare_parent(cgroups.unified, os.path.normpath(f"/{config.cgroup_parent or DEFAULT_CGROUP_PARENT}"))


def _load_tls(config: DaemonConfig) -> TlsTerminator | None:
    if not config.tls:
        return None
    tls = TlsTerminator(config)
    tls.load()
    return tls


async def examine(config: DaemonConfig, repair: bool, confirmed: Sequence[str] = ()) -> tuple[Outcome, ...]:
    """Compare the event log of a stopped engine with the host's actual state, and with `repair` fix the differences.

    Some repairs need a person's consent. `confirmed` names the subjects for which it was given, such as a lost volume.

    Raises:
        ConfigError: The data root cannot be opened.
    """
    config, id_map = _prepare(config)
    with explained():
        async with _lock_roots(config, id_map), _open_engine(config, id_map, read_only=not repair) as engine:
            return await (engine.recover(confirmed) if repair else engine.examine())


def remote_type(path: str) -> str:
    """Return the type of the network or FUSE file system on which a path lies, or "". It needs no engine."""
    return user_paths.remote_type(path)


async def check_supervisor(config: DaemonConfig) -> bool:
    """Check that an engine of this build could use the running supervisor, and return whether that is outdated.

    The supervisor is the process that keeps containers running while the engine restarts. This changes nothing.

    Raises:
        ConfigError: The engine would refuse the running supervisor.
    """
    with explained():
        return await Connection(config.exec_root, config.data_root).check_version()


async def end_containers(config: DaemonConfig, container_ids: Collection[str]) -> None:
    """Kill containers while no engine is running, and wait until they have exited.

    The caller must hold the locks of the data root and the exec root.

    Raises:
        ConfigError: A container has not exited.
    """
    if not container_ids:
        return
    runtime = LinuxRuntime(config.exec_root, config.data_root)
    with explained():
        async with running_service(runtime.run):
            survivors = await kill_and_wait(runtime, container_ids)
    if survivors:
        raise ConfigError(f"these containers were killed, but have not ended: {', '.join(map(short, survivors))}")


async def teardown(config: DaemonConfig) -> None:
    """Stop all containers of a stopped engine, and remove its networks from the kernel (`Engine.teardown`)."""
    async with unserved(config) as engine:
        await engine.teardown()


@asynccontextmanager
async def unserved(config: DaemonConfig) -> AsyncIterator[Engine]:
    """Run an engine that serves no API, for a maintenance command such as `ishmaeld teardown`.

    Restart policies do not start any container in it.

    Raises:
        ConfigError: The engine cannot start, or its log is damaged.
    """
    config, id_map = _prepare(config)
    with explained():
        async with _lock_roots(config, id_map):
            driver = await storage_driver(config.data_root, config.storage_driver)
            config = replace(config, storage_driver=driver, authorization_plugins=(), authorization_rules=None)
            async with _running_engine(config, id_map, is_served=False) as engine:
                if engine.damage:
                    raise ConfigError(engine.damage)
                yield engine


@asynccontextmanager
async def _running_engine(
    config: DaemonConfig, id_map: IdMap | None, listener_fds: tuple[int, ...] | None = None, *, is_served: bool = True
) -> AsyncIterator[Engine]:
    """Run an engine on this machine's kernel, whose supervisor keeps `listener_fds` open for the next one.

    Raises:
        ConfigError: It cannot start.
    """
    started = False
    with explained(lambda: not started):
        async with (
            _open_engine(config, id_map, listener_fds=listener_fds) as unstarted,
            unstarted.running(applies_restart_policies=is_served) as engine,
        ):
            started = True
            yield engine


@asynccontextmanager
async def _open_engine(
    config: DaemonConfig, id_map: IdMap | None, *, read_only: bool = False, listener_fds: tuple[int, ...] | None = None
) -> AsyncIterator[Engine]:
    host = LinuxHost()
    clock = SystemClock()
    entropy = SystemEntropy()
    async with watches() as file_watches:
        runtime = _runtime(config, host, listener_fds, read_only=read_only)
        drivers = _drivers(config, host, file_watches, id_map, runtime, read_only=read_only)
        yield Engine(
            config,
            drivers,
            _host_profile(config, host, id_map),
            clock,
            entropy,
            Loaders(builder=_load_builder, swarm=lambda: Membership, tracer=lambda: Tracer),
        )


def check_requirements(config: DaemonConfig) -> None:
    """Raise ConfigError if the host lacks something that the engine needs."""
    has_firewall = config.iptables and not config.rootless  # A rootless engine may not read the host's firewall.
    requirements.check(firewall=Policy(ipv6=config.ip6tables and has_ipv6()) if has_firewall else None)
    if uplink := _uplink(config):
        uplink.program()


def _uplink(config: DaemonConfig) -> Uplink | None:
    if not config.rootless:
        return None
    return Uplink(config.exec_root, config.rootless_network)


def _check_cgroups(facts: CgroupFacts) -> None:
    """Check that cgroups can be created; dockerd does not start without them either. Raises ConfigError."""
    if not facts.hierarchies and not facts.unified:
        raise ConfigError(
            "no cgroup file system is mounted for writing, so no container could be started: in a container, run the "
            "engine with --privileged; instead of `ip netns exec`, which hides them, use `nsenter --net=FILE`"
        )


def with_cgroup_driver(config: DaemonConfig, facts: HostFacts) -> DaemonConfig:
    """Choose the cgroup driver: systemd on a host with cgroup v2 and systemd, unless configured otherwise.

    Raises:
        ConfigError: The configured driver or parent cgroup cannot be used on this host.
    """
    if facts.cgroup_version == "2" and facts.systemd:
        preferred = "systemd"
    else:
        preferred = "none" if config.rootless or not facts.has_cgroups else "cgroupfs"
    driver = config.cgroup_driver or preferred
    if config.rootless and driver == "cgroupfs":
        raise ConfigError("exec-opt native.cgroupdriver=cgroupfs is not supported by a rootless engine")
    if driver == "systemd" and preferred != driver:
        raise ConfigError("exec-opt native.cgroupdriver=systemd requires cgroup v2 and a host that runs systemd")
    try:
        check_cgroup_parent(config.cgroup_parent, driver)
    except Rejected as rejected:
        raise ConfigError(rejected.message) from rejected
    return replace(config, cgroup_driver=driver)


def _drivers(
    config: DaemonConfig, host: LinuxHost, files: Watches, id_map: IdMap | None, runtime: LinuxRuntime, read_only: bool
) -> Drivers:
    """Create all concrete drivers. They change nothing before `running`, and read-only drivers never do."""
    registry = RegistryClient(_registry_policy(config))
    disks = LinuxDisks(config.data_root)
    storage = _storage(config, id_map, runtime, disks)
    networking = _networking(config, id_map, runtime, read_only=read_only)
    plugins = HostPlugins(config.plugin_dirs)
    engine_id = roots.engine_id(config.data_root, SystemEntropy())
    volumes = PluggedVolumes(storage.layout, storage.workers, id_map, plugins, engine_id)
    folders = LinuxContainerFolders(storage.layout, id_map.root if id_map is not None else (0, 0))
    trash_inspector = LinuxTrashInspector(storage.stuck_trashes)
    return Drivers(
        host=host,
        file_watcher=LinuxFileWatcher(files),
        runtime=runtime,
        streams=runtime,
        meter=LinuxMeter(runtime, trio.CapacityLimiter(4)),
        identities=LinuxIdentities(storage.workers.launcher, trio.CapacityLimiter(16)),
        devices=LinuxHostDevices(),
        blobs=storage.blobs,
        layers=storage.layers,
        archives=storage.archives,
        rootfs=storage.rootfs,
        build_trees=storage.build_trees,
        dockerfiles=functools.cache(partial(_dockerfiles, storage)),
        files=storage.files,
        folders=folders,
        volumes=volumes,
        snapshots=_snapshot_files(config, id_map, storage),
        kept_files=storage.kept_files,
        disks=disks,
        host_paths=LinuxHostPaths(id_map.root if id_map is not None else None),
        networks=networking.networks,
        sandboxes=networking.sandboxes,
        resolver=networking.resolver,
        egress=networking.egress,
        logs=FileLogs(files, clock=SystemClock(), limiter=trio.CapacityLimiter(4)),
        inspectors=(networking.inspector, LinuxMountInspector(storage.layout, volumes), trash_inspector),
        watching_inspector=networking.inspector,
        process_table=ProcessTable(),
        explainer=ReplayExplainer(config.data_root),
        client_identifier=LinuxClientIdentifier(config.exec_root),
        registry=registry,
        signatures=SandboxedVerifier(storage.workers.launcher),
        plugins=plugins,
        plugin_files=LinuxPluginFiles(storage.layout, storage.workers, config.exec_root),
        network_plugins=RemoteNetworks(plugins),
        repositories=LinuxRepositories(storage.workers.launcher),
        peers=TlsNetwork(),
        swarm=functools.cache(partial(_swarm_drivers, config, networking, plugins, id_map)),
        checkpoints=LinuxCheckpoints(runtime, folders, config.checkpoint_timeout_s) if config.experimental else None,
        nri=_nri_plugins,
        running=partial(_running_drivers, runtime, networking, storage, read_only=read_only),
        end_processes=runtime.shutdown,
        leave_clients_attached=runtime.leave_clients_attached,
        configure=lambda config: registry.configure(_registry_policy(config)),
    )


@asynccontextmanager
async def _running_drivers(
    runtime: LinuxRuntime, networking: LinuxNetworking, storage: LinuxStorage, *, read_only: bool
) -> AsyncIterator[None]:
    async with running_service(runtime.run), running_service(networking.run), cancelled_at_exit() as nursery:
        if not read_only:
            await storage.layers.repair()
            run_forever(nursery, "storage sweeper", storage.sweep)
        yield


def _storage(config: DaemonConfig, id_map: IdMap | None, runtime: LinuxRuntime, disks: LinuxDisks) -> LinuxStorage:
    return LinuxStorage(
        config.data_root,
        id_map=id_map,
        driver=config.storage_driver,
        confirm_pid=runtime.confirm,
        check_root=disks.check_root,
    )


def _snapshot_files(config: DaemonConfig, id_map: IdMap | None, storage: LinuxStorage) -> LinuxSnapshotFiles:
    return LinuxSnapshotFiles(
        storage.layout, storage.workers, id_map, [config.exec_root], config.folder_snapshot_bytes_max
    )


def _swarm_drivers(
    config: DaemonConfig, networking: LinuxNetworking, plugins: HostPlugins, id_map: IdMap | None
) -> SwarmDrivers:
    return SwarmDrivers(networking.overlays(), LinuxMemoryFiles(config.exec_root, id_map), CsiStorage(plugins))


def _dockerfiles(storage: LinuxStorage) -> Dockerfiles:
    return SandboxedDockerfiles(storage.workers.launcher)


def _nri_plugins() -> NriPlugins:
    return HostNriPlugins(ENGINE_VERSION)


def _load_builder() -> type[Builder]:
    """Import the builder, at the first request that needs it.

    This runs in a thread. A lazy import would hold the interpreter's import lock, and so could stall the event loop.
    """
    from engine.builder.facade import Builder  # noqa: PLC0415

    return Builder


def _runtime(
    config: DaemonConfig, host: LinuxHost, listener_fds: tuple[int, ...] | None, *, read_only: bool
) -> LinuxRuntime:
    parser = apparmor.parser_of() if "apparmor" in host.security else None
    confinement = apparmor.AppArmor(parser) if parser else None
    return LinuxRuntime(
        config.exec_root,
        config.data_root,
        confinement,
        log_drivers=LOG_DRIVERS,
        read_only=read_only,
        listener_fds=listener_fds,
    )


def _networking(
    config: DaemonConfig, id_map: IdMap | None, runtime: LinuxRuntime, *, read_only: bool
) -> LinuxNetworking:
    return LinuxNetworking(
        Path(config.exec_root),
        NetworkingOptions(
            firewall=config.iptables,
            policy=Policy(
                ipv6=config.ip6tables,
                direct_routing=config.allow_direct_routing,
                accepted_mark=accepted_mark(config),
                host_filters=bool(config.filter_published_ports),
            ),
            forwarding=config.ip_forward,
            forward_policy_drop=not config.ip_forward_no_drop,
            relays=config.userland_proxy,
            id_map=id_map,
            prepared=False,
            resolver_build=resolver_build(),
            engine_id=roots.engine_id(config.data_root, SystemEntropy(), config.exec_root),
            pool_size=0 if read_only else NetworkingOptions().pool_size,
        ),
        NETWORK_DRIVERS,
        _uplink(config),
        confirm_pid=runtime.confirm,
    )


def _host_profile(config: DaemonConfig, host: LinuxHost, id_map: IdMap | None) -> HostProfile:
    """Return the facts about the host, with the capabilities of these drivers."""
    profile = read_host_profile(config, host.facts(), id_map)
    rules = replace(
        profile.rules,
        volume_quotas=quota.supported(config.data_root, f"{config.data_root}/volumes"),
        selinux=_selinux_labels() if config.selinux_enabled else None,
        volume_drivers={driver.name: driver for driver in VOLUME_DRIVERS},
        log_drivers={driver.record.name: driver.record for driver in LOG_DRIVERS},
    )
    return replace(profile, rules=rules)


def _selinux_labels() -> SecurityLabels | None:
    if (labels := usual_labels()) is None:
        logger.warning("selinux-enabled has no effect, because SELinux is off on this host")
    return labels


def _registry_policy(config: DaemonConfig) -> RegistryPolicy:
    policy = RegistryPolicy(mirrors=config.registry_mirrors, insecure=config.insecure_registries)
    return replace(policy, certs_dir=f"{rootless.config_folder()}/docker/certs.d") if config.rootless else policy


def remapped(config: DaemonConfig) -> tuple[DaemonConfig, IdMap | None]:
    """Apply `--userns-remap`.

    Returns:
        The configuration and the containers' id map, which is None without the option. A remapped engine has separate
            roots, because its files belong to other users.

    Raises:
        ConfigError: The user has no subordinate ids.
    """
    if not config.userns_remap:
        return config, None
    id_map = user_namespaces.id_map_of(config.userns_remap)
    uid, gid = id_map.root
    config = replace(config, data_root=f"{config.data_root}/{uid}.{gid}", exec_root=f"{config.exec_root}/{uid}.{gid}")
    return config, id_map


@asynccontextmanager
async def _lock_roots(config: DaemonConfig, id_map: IdMap | None) -> AsyncIterator[None]:
    """Lock both roots during the block; see `roots.locked`."""
    group = id_map.root[1] if id_map is not None else 0
    others = (
        config.pidfile,
        *(split_host(host)[1] for host in config.hosts),
        *(entry.path for entry in config.sockets),
    )
    locks = ExitStack()
    locks.enter_context(roots.locked(config.data_root, config.exec_root, remapped_group=group, others=others))
    try:
        roots.check_not_replaced(config.data_root, config.exec_root, boot_id())
        if config.rootless:
            roots.check_same_ids(config.data_root, user_namespaces.map_of_this_process())
        if id_map is not None:
            major, minor = os.uname().release.split(".")[:2]
            user_namespaces.check_host(config.data_root, id_map, (int(major), int(minor)))
        yield
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(locks.close)  # It writes to the data root.
