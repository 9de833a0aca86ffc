"""Functions that each look for one kind of problem of the engine or its host, such as a full disk.

Each returns the problems that it finds as `Condition` objects (docs/guides/monitor.md).
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from os.path import basename

import trio
from msgspec.structs import replace

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.values.condition import Condition, Severity
from engine.aggregates.values.container.compose import RECREATE
from engine.aggregates.values.drift import Outcome
from engine.aggregates.values.swarm.cluster import TASK_LABEL
from engine.aggregates.values.volume.drivers import PLUGIN
from engine.config.rootless import systemd_command
from engine.drivers.interfaces.host import Host
from engine.drivers.interfaces.network import Resolver
from engine.drivers.interfaces.plugins import PluginReader
from engine.drivers.interfaces.runtime import Runtime
from engine.drivers.interfaces.volume import HostPaths
from engine.eventlog.store import StateStore
from engine.lib import shell
from engine.lib.printable import abridged
from engine.planning.container.lost_binds import hidden_binds
from engine.projections.views import Views

ANSWER_TIMEOUT_S = 4.0
"""How long a share, a plugin or another process may take to answer a probe."""
DROPPED_RECENTLY_S = 10.0
EXPIRES_SOON_NS = 14 * 86_400 * 10**9
_FREE_DESCRIPTORS_MIN = 32
_NAMES_MAX = 5


def is_near_expiry(starts_at: int, expires_at: int, now: int) -> bool:
    """Return whether a certificate has less than 14 days, and less than a fifth of its lifetime, left.

    All times are in ns.
    """
    return expires_at - now < min(EXPIRES_SOON_NS, (expires_at - starts_at) // 5)


def listed(names: Collection[str]) -> str:
    """Return the first few names in sorted order as one text, which also says how many more there are."""
    return abridged(sorted(names), _NAMES_MAX)


def damage(store: StateStore, data_root: str, log_damage: Callable[[], str]) -> Iterator[Condition]:
    """Report a damaged event log or key store, and a commit that has failed or hangs.

    `log_damage` returns a description of the damage to the log, or "" if there is none.
    """
    remedy = "Restore a backup with `ishmaeld restore`."
    for subject, cause in (("log", log_damage()), ("keys", store.vault.damage)):
        if cause:
            yield Condition(kind="damage", subject=subject, cause=cause, remedy=remedy, stops_containers=True)
    if failure := "it has not finished" if store.log.commits.is_stalled else store.log.commits.failure:
        remedy = f"Check the disk of {data_root}. No change is accepted until it can be written."
        yield Condition(kind="commit", cause=f"the last commit failed: {failure}", remedy=remedy, stops_containers=True)


def network(unrepaired: Callable[[], Iterable[Outcome]]) -> Iterator[Condition]:
    """Report where the host's network setup differs from what the engine expects, and could not be repaired."""
    for outcome in unrepaired():
        difference = outcome.difference
        reason = (outcome.error or "").partition("\n")[0].rstrip(".")
        remedy = difference.remedy or f"The engine cannot repair it: {reason}. `ishmaeld doctor --repair` tries again."
        cause = replace(difference, remedy="").sentence
        yield Condition(kind="network", subject=difference.key, cause=cause, remedy=remedy)


def migration(store: StateStore) -> Iterator[Condition]:
    state = store.docker_import
    if state.unfinished:
        cause = shell.message(t"`ishmaeld {state.unfinished}` has not finished, so containers may be down")
        cause += f"; not imported yet: {listed(state.reserved)}" if state.reserved else ""
        remedy = "Unless it still runs, run it again"
        remedy += ", or give up with `ishmaeld migrate-back`." if state.unfinished == "migrate" else "."
        yield Condition(kind="migration", cause=cause, remedy=remedy)


def unkillable(views: Views) -> Iterator[Condition]:
    remedy = "It exits when the disk or network share it waits for responds, or is unmounted with `umount -f`."
    for state in views.containers:
        if state.unkillable:
            cause = f"container {state.name} cannot be killed: {state.unkillable}"
            yield Condition(kind="unkillable", subject=state.name, cause=cause, remedy=remedy)


def lost_keys(store: StateStore) -> Iterator[Condition]:
    """Report the containers whose secrets cannot be decrypted, as after a copy of the data root without keys.db."""
    secrets = ((state.name, state.env or state.config_secrets) for state in store.views.containers)
    if names := [name for name, secret in secrets if secret and not store.vault.has_key(secret)]:
        cause = f"keys.db lacks the keys of these containers, which cannot start: {listed(names)}"
        remedy = (
            "Stop the engine and put the right keys.db back. Or create them again with the same volumes, "
            f"as {RECREATE} does."
        )
        yield Condition(kind="damage", subject="containers", cause=cause, remedy=remedy)


def stuck_steps(store: StateStore) -> Iterator[Condition]:
    """Report background work that has kept failing for a minute, and that the engine is still retrying.

    One condition names all such work, because the failures often have one cause.
    """
    if errors := dict(store.stuck_steps.values()):
        cause = f"the work on {listed(errors)} is stuck: {errors[min(errors)]}"
        remedy = "Remove the cause, and the work is completed within 30 seconds. The engine's log has each error."
        yield Condition(kind="stuck", cause=cause, remedy=remedy)


def dropped_output(views: Views, runtime: Runtime, exec_root: str) -> Iterator[Condition]:
    """Report the containers whose log lines were dropped recently.

    One condition names all of them, so that many containers cannot flood the event log with conditions.
    """
    container_ids = runtime.dropped_output(DROPPED_RECENTLY_S)
    if container_ids:
        states = {container_id: views.containers.get(container_id) for container_id in container_ids}
        names = [state.name if state else container_id[:12] for container_id, state in states.items()]
        yield Condition(
            kind="output",
            severity=Severity.WARNING,
            cause=f"log lines of {listed(names)} were dropped",
            remedy=f"Check the log server and the free disk space. Details are in {exec_root}/*.log.",
        )


def certificates(store: StateStore, validities: Callable[[], Mapping[str, tuple[int, int]]]) -> Iterator[Condition]:
    """Report certificates that have expired or expire soon.

    `validities` returns the start and the end (ns) of each certificate's validity, by file path.
    """
    now = store.clock.now_ns()
    for path, (starts_at, expires_at) in validities().items():
        if is_near_expiry(starts_at, expires_at, now):
            has_expired = expires_at <= now
            hours_left = (expires_at - now) // (3600 * 10**9)
            yield Condition(
                kind="certificate",
                subject=path,
                severity=Severity.ERROR if has_expired else Severity.WARNING,
                cause=f"the certificate {path} " + ("has expired" if has_expired else f"expires in {hours_left} hours"),
                remedy=shell.message(
                    t"Replace the file, and reload the engine with "
                    t"`{systemd_command('systemctl')} reload ishmael` or SIGHUP."
                ),
            )


async def data_root(host: Host, root: str) -> list[Condition]:
    if await host.takes_writes(root, ANSWER_TIMEOUT_S):
        return []
    cause = f"the file system of {root} does not take writes, so every change waits"
    remedy = "Check its disk. If a backup program has left it frozen, thaw it with `fsfreeze --unfreeze`."
    return [Condition(kind="writes", subject=root, cause=cause, remedy=remedy)]


async def exec_root(host: Host, root: str) -> list[Condition]:
    if host.has_room(root):
        return []
    cause = f"the file system of {root} is full, so containers cannot start"
    remedy = "Delete files there that do not belong to the engine, or enlarge it with `mount -o remount,size=...`."
    return [Condition(kind="disk", subject=root, cause=cause, remedy=remedy, stops_containers=True)]


async def descriptors(host: Host) -> list[Condition]:
    if host.free_descriptors() >= _FREE_DESCRIPTORS_MIN:
        return []
    cause = "the engine has run out of file descriptors"
    remedy = "Close idle clients, or raise LimitNOFILE in the engine's systemd unit and restart it."
    return [Condition(kind="descriptors", cause=cause, remedy=remedy, stops_containers=True)]


async def supervisor(runtime: Runtime, exec_root: str) -> list[Condition]:
    if await runtime.is_responsive(ANSWER_TIMEOUT_S):
        return []
    cause = "the supervisor does not answer, so containers cannot start or stop"
    remedy = f"If `ps` shows it as stopped, send it SIGCONT. Otherwise see {exec_root}/*.log."
    return [Condition(kind="supervisor", cause=cause, remedy=remedy, stops_containers=True)]


def outdated_supervisor(runtime: Runtime) -> Iterator[Condition]:
    if runtime.is_outdated():
        cause = "the supervisor and its log processes are from before the upgrade, so some fixes are not in effect"
        remedy = "Run `ishmaeld finish-upgrade`, which restarts all containers, or reboot the host."
        yield Condition(kind="old_supervisor", severity=Severity.WARNING, cause=cause, remedy=remedy)


async def resolver(resolver: Resolver, exec_root: str) -> list[Condition]:
    if await resolver.is_responsive(ANSWER_TIMEOUT_S):
        return []
    cause = "the resolver does not answer, so containers on user-defined networks cannot look up names"
    remedy = f"The engine replaces it in about a minute. If this recurs, see {exec_root}/resolver.log."
    return [Condition(kind="resolver", cause=cause, remedy=remedy)]


async def forwarding(views: Views, host: Host, *, ip_forward: bool) -> list[Condition]:
    if host.is_forwarding():
        return []
    has_users = any(state.alive and state.host.network_mode not in ("host", "none") for state in views.containers)
    if not (ip_forward or has_users):
        return []
    cause = "IPv4 forwarding is off, so containers cannot reach other hosts"
    remedy = "Run `sysctl net.ipv4.ip_forward=1`, and check /etc/sysctl.d for the setting that turned it off."
    return [Condition(kind="forwarding", cause=cause, remedy=remedy)]


async def sockets(views: Views, host: Host, paths: Collection[str]) -> list[Condition]:
    """Report two problems of the API's unix sockets.

    One is that another daemon, such as dockerd, listens at the same path. The other is that a container has
    bind-mounted a socket file that was since deleted and created again, so it cannot reach the engine.
    """
    conditions = []
    for path in paths:
        if await host.listeners_at(path) > 1:
            cause = f"another daemon listens on {path} too, so clients may reach it, and containers may run twice"
            remedy = "Stop it, and restart ishmael.socket. `systemctl mask docker docker.socket` keeps Docker off."
            conditions.append(
                Condition(kind="daemon", subject=path, severity=Severity.WARNING, cause=cause, remedy=remedy)
            )
        sources = (path, f"/var{path}")
        users = [state for state in views.containers if state.pid and any(m.source in sources for m in state.mounts)]
        if cut_off := [state for state in users if await host.mounts_deleted_file(state.pid, basename(path))]:
            names = [state.name for state in cut_off]
            cause = f"{listed(names)} cannot reach the engine, because {path} was created again after their start"
            remedy = "Restart these containers."
            if any(TASK_LABEL in (state.config.labels or {}) for state in cut_off):
                # `docker restart` ends a task, and with some restart policies nothing replaces it.
                remedy = "For a task, run `docker service update --force SERVICE` on a manager. Restart any others."
            conditions.append(
                Condition(kind="socket", subject=path, severity=Severity.WARNING, cause=cause, remedy=remedy)
            )
    return conditions


async def deleted_sockets(host: Host, paths: Collection[str]) -> list[Condition]:
    """Report the API's sockets whose files were deleted, so that no client can connect to them."""
    restart = shell.message(t"`{systemd_command('systemctl')} restart ishmael.socket ishmael`")
    return [
        Condition(
            kind="listener",
            subject=path,
            cause=f"{path} was deleted, so clients cannot connect to it",
            remedy=f"Restart the engine, with systemd by {restart}. Containers keep running.",
        )
        for path in paths
        if not await host.has_socket(path)
    ]


def lost_binds(views: Views, host_paths: HostPaths) -> Iterator[Condition]:
    """Report the containers whose restart policy waits for the source of a bind, or that run without its disk."""
    bound = [state for state in views.containers if state.resolved_binds]
    mount_points = host_paths.mount_points() if bound else []
    for state in bound:
        if state.alive and (hidden := next(hidden_binds(state, mount_points), None)):
            yield Condition(
                kind="bind",
                subject=state.name,
                cause=f"the container {state.name} has the {hidden[0]} from before {hidden[1]} was mounted",
                remedy=shell.message(
                    t"Run `docker restart {state.name}`. What it has written meanwhile stays hidden below that mount."
                ),
            )
        if state.lost_bind and state.status in (Status.RESTARTING, Status.STARTING_AGAIN):
            yield Condition(
                kind="bind",
                subject=state.name,
                cause=f"the container {state.name} waits for {state.lost_bind}, which lacks its former files",
                remedy=shell.message(
                    t"Mount its disk or put it back, and the container starts by itself. To go on without those "
                    t"files, make sure that the path exists, and run `docker start {state.name}`."
                ),
            )


async def shares(views: Views, host_paths: HostPaths) -> list[Condition]:
    sources = {mount.source for state in views.containers if state.alive for mount in state.mounts}
    sources.discard("")  # of a tmpfs
    remedy = "Bring its server back, or unmount it with `umount -f`. Containers that use it hang until then."
    return [
        Condition(kind="share", subject=path, cause=f"the file system at {path} does not answer", remedy=remedy)
        for path in await host_paths.unresponsive(sources, ANSWER_TIMEOUT_S)
    ]


async def plugins(
    views: Views, plugins: PluginReader, authorization_plugins: Collection[str], built_in_log_drivers: Collection[str]
) -> list[Condition]:
    conditions = []

    async def probe(name: str) -> None:
        if reason := await plugins.probe(name, ANSWER_TIMEOUT_S):
            remedy = "Restart the plugin. Requests that need it fail until then."
            cause = f"plugin {name} does not answer: {reason}"
            conditions.append(Condition(kind="plugin", subject=name, cause=cause, remedy=remedy))

    async with trio.open_nursery() as nursery:
        for name in {*authorization_plugins, *_plugins_in_use(views, built_in_log_drivers)} - {"", "none"}:
            nursery.start_soon(probe, name)
    return sorted(conditions, key=lambda condition: condition.subject)


def _plugins_in_use(views: Views, built_in_log_drivers: Collection[str]) -> set[str]:
    names = {state.local_options.get(PLUGIN, "") for state in views.volumes}
    names |= {state.host.log_config.type for state in views.containers if state.alive} - set(built_in_log_drivers)
    for state in views.networks:
        names.add(state.settings.ipam_plugin)
        if state.settings.driver_record.is_plugin:
            names.add(state.settings.driver)
    return names
