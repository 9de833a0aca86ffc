"""Finds what changed shortly before an event of a container.

Candidates are changes of its limits, networks and health, commands that people ran in it, other containers on its
networks that ended or were disconnected, restarts of the engine, and differences from the previous container with the
same name.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import islice

from msgspec.structs import replace

from engine.aggregates.container import events as c
from engine.aggregates.container import exec as x
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Event, Recorded
from engine.aggregates.system import daemon
from engine.aggregates.system.names import IMPORT_PREFIX, NameKind, NameReserved, name_key
from engine.aggregates.values.container.config import ContainerConfig, Resources, RestartPolicy
from engine.aggregates.values.container.secrets import split_config
from engine.lib.clock import SECOND_NS
from replay.explain.container.exit_sentences import quoted_last_line, shortage_verb, size
from replay.explain.container.held_ports import held_ports
from replay.explain.container.runs import RECORDED_WITHIN_NS, ContainerHistory, end_request, history_of
from replay.explain.container.state_sentences import Verdict
from replay.explain.explanation import CHANGES_MAX, Change
from replay.log.names import container_name
from replay.log.reader import Log
from replay.output.event_sentences import describe_exit_code, sentence, signal_name
from replay.output.people import is_person, person

WINDOW_NS = 600 * SECOND_NS
EVENTS_MAX = 20_000
"""The number of events that are examined, backwards from the moment."""
REPLACED_NS = 86_400 * SECOND_NS
"""A container is compared with its predecessor if it was created within this time before the event."""
NEIGHBOURS_MAX = 20
ID_LENGTH = 64
DEFAULT_NETWORKS = frozenset({"bridge", "host", "none"})
"""Sharing one of these does not suggest that two containers depend on each other."""


NetworkName = Callable[[str], str]
"""Returns the name of a network id."""


def recent_changes(
    log: Log, history: ContainerHistory, verdict: Verdict, network_name: NetworkName
) -> tuple[Change, ...]:
    """Return the most important changes around a container's current state, such as a new memory limit, oldest first.

    `verdict` has the main sentences of `replay why`. The types of events in its `mentions` are left out.
    """
    changes = [
        *_replacement(log, history, verdict),
        *_address_changes(history, network_name),
        *_signals(history, verdict),
        *held_ports(log, history),
        *_changes_before(log, history, verdict, network_name),
    ]
    if history.state.alive:
        later = (
            candidate
            for candidate in history.events
            if candidate.position > verdict.position and not isinstance(candidate.event, verdict.mentions)
        )
        changes += [change for recorded in later for change in _container_changes(history, recorded, network_name)]
    elif (
        history.runs
        and history.runs[-1].end is not None
        and verdict.at < history.runs[-1].end.time_ns - RECORDED_WITHIN_NS
    ):
        changes = [change for change in changes if change.time_ns <= verdict.at]  # it ended while no engine ran
    chosen = sorted(changes, key=lambda change: (change.weight, -change.time_ns))[:CHANGES_MAX]
    return tuple(sorted(chosen, key=lambda change: change.time_ns))


def _signals(history: ContainerHistory, verdict: Verdict) -> Iterator[Change]:
    """Yield the latest signal of each of the last two runs, unless it counts as the cause of the run's end."""
    for run in history.runs[-2:]:
        sent = run.last(c.ContainerKillRequested)
        if sent is None or sent.time_ns < verdict.at - WINDOW_NS or sent is end_request(run):
            continue
        assert isinstance(sent.event, c.ContainerKillRequested)
        if not sent.event.ends:
            yield Change(sent.time_ns, f"{person(sent.cause.actor)} sent it {signal_name(sent.event.signal)}", 1)


def _address_changes(history: ContainerHistory, network_name: NetworkName) -> Iterator[Change]:
    """Yield addresses that the last start changed, because clients may still use the old ones."""
    starts = [run.last(c.ContainerStarted) for run in history.runs[-2:]]
    if len(starts) < 2 or history.runs[-1].end is not None or starts[0] is None or starts[1] is None:
        return
    before, after = (_addresses_of(start.event) for start in starts if start is not None)
    for network_id, address in after.items():
        if address != before.get(network_id, address):
            text = f"its address on network {network_name(network_id)} became {address}; it was {before[network_id]}"
            yield Change(starts[1].time_ns, text, 1)


def _addresses_of(started: Event) -> dict[str, str]:
    assert isinstance(started, c.ContainerStarted)
    return {end.network_id: end.ipv4_address or end.ipv6_address for end in started.endpoints}


def _changes_before(
    log: Log, history: ContainerHistory, verdict: Verdict, network_name: NetworkName
) -> Iterator[Change]:
    key = history.events[0].key
    examined: set[str] = set()
    neighbours = 0
    for recorded in islice(log.newest_first(upto=verdict.position - 1), EVENTS_MAX):
        if recorded.time_ns < verdict.at - WINDOW_NS:
            break
        if recorded.key == key:
            if not isinstance(recorded.event, verdict.mentions):
                yield from _container_changes(history, recorded, network_name)
        elif isinstance(recorded.event, c.ContainerExited) or _is_end_request(recorded):
            if not verdict.failure:
                continue  # requested by a person, so it is not relevant for others
            if recorded.stream in examined or neighbours == NEIGHBOURS_MAX:
                continue  # only its newest end counts
            examined.add(recorded.stream)
            ends = list(_neighbour_changes(log, history.state, recorded))
            neighbours += len(ends)
            yield from ends
        elif isinstance(recorded.event, c.ContainerDisconnectRequested):
            if (verdict.failure or history.state.alive) and neighbours < NEIGHBOURS_MAX:
                neighbours += 1
                yield from _neighbour_disconnection(
                    log, history.state, recorded, network_name(recorded.event.network_id)
                )
        elif isinstance(recorded.event, x.ExecCreated) and recorded.event.container_id == key:
            if is_person(recorded.cause.actor):
                text = f"{person(recorded.cause.actor)} ran {recorded.event.entrypoint!r} in it"
                yield Change(recorded.time_ns, text, 2)
        elif recorded.kind == "daemon" and not verdict.with_host:
            yield from _engine_changes(recorded)


def _container_changes(history: ContainerHistory, recorded: Recorded, network_name: NetworkName) -> Iterator[Change]:
    event = recorded.event
    who = person(recorded.cause.actor)
    match event:
        case c.ContainerUpdateRequested() if _has_failed(history, recorded):
            subject = "its egress list" if event.egress else "its limits"
            yield Change(recorded.time_ns, f"{who} tried to change {subject}, which failed", 1)
        case c.ContainerUpdated(egress=entries) | c.ContainerUpdateRequested(egress=entries) if entries:
            if is_person(recorded.cause.actor):
                yield Change(recorded.time_ns, f"{who} set its egress list to {entries}", 0)
        case c.ContainerUpdated(resources=Resources() as resources) | c.ContainerUpdateRequested(resources=resources):
            if is_person(recorded.cause.actor):
                yield Change(recorded.time_ns, f"{who} changed {_limit(history, recorded, resources.memory)}", 0)
        case c.ContainerUpdated(restart_policy=RestartPolicy(name=policy)):
            yield Change(recorded.time_ns, f"{who} set its restart policy to {policy!r}", 0)
        case c.ContainerDisconnectRequested():
            yield Change(recorded.time_ns, f"{who} disconnected it from network {network_name(event.network_id)}", 0)
        case c.ContainerConnected(attachment=attachment):
            who = person(_connect_request(history, recorded, attachment.network_id).cause.actor)
            yield Change(recorded.time_ns, f"{who} connected it to network {attachment.name}", 0)
        case c.ContainerConnectFailed():
            yield Change(recorded.time_ns, f"it could not join network {network_name(event.network_id)}", 0)
        case c.ContainerHealthReported() if event.status.value == "unhealthy":
            said = quoted_last_line(event.last.output)
            yield Change(recorded.time_ns, f"its health check failed{said and f': {said}'}", 1)
        case c.ContainerBindRecreated():
            yield Change(recorded.time_ns, sentence(recorded), 0)
        case c.ContainerDnsUpdated():
            yield Change(recorded.time_ns, sentence(recorded), 1)
        case c.ContainerOutOfMemory():
            verb = shortage_verb(history.state.host)
            yield Change(recorded.time_ns, f"the kernel {verb} a process in it for lack of memory", 0)
        case c.ContainerRenamed() if docker_id_in(event.old_name):
            yield Change(recorded.time_ns, f"{who} imported it from Docker", 3)
        case c.ContainerRenamed():
            yield Change(recorded.time_ns, f"{who} renamed it from {event.old_name}", 3)


def _has_failed(history: ContainerHistory, update: Recorded) -> bool:
    """Whether the kernel has refused a requested update. A container has one update at a time."""
    index = bisect_left(history.events, update.position, key=lambda recorded: recorded.position)
    for later in islice(history.events, index + 1, None):
        if isinstance(later.event, c.ContainerUpdateFailed | c.ContainerUpdated | c.ContainerUpdateRequested):
            return isinstance(later.event, c.ContainerUpdateFailed)
    return False


def _connect_request(history: ContainerHistory, connected: Recorded, network_id: str) -> Recorded:
    """Return the event that names who asked for a connection. Only a running container has a separate request."""
    index = bisect_left(history.events, connected.position, key=lambda recorded: recorded.position)
    for earlier in reversed(history.events[:index]):
        match earlier.event:
            case c.ContainerConnectRequested(attachment=attachment) if attachment.network_id == network_id:
                return earlier
            case c.ContainerConnected(attachment=attachment) if attachment.network_id == network_id:
                break
            case c.ContainerConnectFailed() as failed if failed.network_id == network_id:
                break
    return connected


def docker_id_in(name: str) -> str:
    """Return the id that a container had in Docker, if `name` is its temporary name during an import; else ""."""
    docker_id = name.removeprefix(IMPORT_PREFIX)
    return docker_id if docker_id != name and len(docker_id) == ID_LENGTH else ""


def _limit(history: ContainerHistory, update: Recorded, memory_bytes: int) -> str:
    """Name the limit that an update changed. The event has all limits, also those that stay."""
    before = 0
    for earlier in reversed(
        history.events[: bisect_left(history.events, update.position, key=lambda recorded: recorded.position)]
    ):
        match earlier.event:
            case c.ContainerUpdated(resources=Resources(memory=before), egress=""):
                break
            case c.ContainerCreated() as created:
                before = created.host.memory
    if memory_bytes in (0, before):
        return "its limits"
    return f"its memory limit to {size(memory_bytes)}" + (f"; it was {size(before)}" if before else "")


def _is_end_request(recorded: Recorded) -> bool:
    match recorded.event:
        case c.ContainerStopRequested() | c.ContainerKillRequested(ends=True):
            return is_person(recorded.cause.actor)
    return False


def _neighbour_changes(log: Log, state: ContainerState, recorded: Recorded) -> Iterator[Change]:
    """Describe the end of a container on the same network.

    `recorded` is its exit, or the request for one that is still to come: a server closes its connections before it
    exits, so its clients may fail first.
    """
    networks = {attachment.name for attachment in state.networks} - DEFAULT_NETWORKS
    if not networks:
        return
    other = history_of(list(log.history(recorded.stream, upto=recorded.position)))
    shared = networks & {attachment.name for attachment in other.state.networks}
    if not shared or not other.runs or other.state.name == state.name:
        return
    name = f"{other.state.name}, on the same network"
    ended = other.runs[-1]
    if _is_end_request(recorded):
        yield Change(recorded.time_ns, f"{person(recorded.cause.actor)} {_verb(recorded.event)} {name}", 1)
    elif ended.exited is not None:
        if request := end_request(ended):
            text = f"{person(request.cause.actor)} {_verb(request.event)} {name}"
        else:
            text = f"{name}, ended with exit code {describe_exit_code(ended.exited.exit_code)}"
        yield Change(ended.exited.at, text, 1)


def _neighbour_disconnection(log: Log, state: ContainerState, request: Recorded, network: str) -> Iterator[Change]:
    """Describe the request to take another running container off `network`, if this container is on it."""
    if network in DEFAULT_NETWORKS or all(attachment.name != network for attachment in state.networks):
        return
    other = history_of(list(log.history(request.stream, upto=request.position))).state
    if other.alive:
        text = f"{person(request.cause.actor)} disconnected {other.name} from network {network}"
        yield Change(request.time_ns, text, 1)


def _verb(request: Event) -> str:
    match request:
        case c.ContainerStopRequested():
            return "restarted" if request.restart else "stopped"
        case c.ContainerRemoveRequested() | c.ContainerKillRequested(removes=True):
            return "removed"
        case _:
            return "killed"


def _engine_changes(recorded: Recorded) -> Iterator[Change]:
    match recorded.event:
        case daemon.DaemonStarted() as started if started.upgraded_from:
            yield Change(recorded.time_ns, f"the engine was upgraded to {started.version}", 1)
        case daemon.DaemonStarted() as started if started.rebooted:
            yield Change(recorded.time_ns, "the host had booted, and the engine started", 1)
        case daemon.DaemonStarted() as started if started.crashed:
            yield Change(recorded.time_ns, "the engine started again after it had crashed", 2)


def _replacement(log: Log, history: ContainerHistory, verdict: Verdict) -> Iterator[Change]:
    """Describe the differences from the last container with this name."""
    created = history.events[0]
    if verdict.at - created.time_ns > REPLACED_NS or not isinstance(created.event, c.ContainerCreated):
        return
    # Compose creates a container under a temporary name, and renames it before its start.
    name = container_name(log, created.key, (history.runs[0].request if history.runs else created).position)
    owners = [
        recorded.event.owner
        for recorded in log.history(f"name:{name_key(NameKind.CONTAINER, name)}", upto=created.position)
        if isinstance(recorded.event, NameReserved) and recorded.event.owner != created.key
    ]
    if not owners:
        return
    old = next(log.history(f"container:{owners[-1]}"), None)
    if old is None or not isinstance(old.event, c.ContainerCreated):
        return
    new = created.event
    before = old.event
    who = person(created.cause.actor)
    if (new.config.image, new.image_id) != (before.config.image, before.image_id):
        same = new.config.image == before.config.image
        what = (
            f"another image tagged {new.config.image}"
            if same
            else f"image {new.config.image} instead of {before.config.image}"
        )
        yield Change(created.time_ns, f"{who} replaced the container: {what}", 0)
    elif fields := ", ".join(_differing_fields(before, new)):
        yield Change(created.time_ns, f"{who} replaced the container: other settings ({fields})", 0)


def _differing_fields(before: c.ContainerCreated, new: c.ContainerCreated) -> Iterator[str]:
    for old_part, new_part in ((_chosen(before.config), _chosen(new.config)), (before.host, new.host)):
        for name in old_part.__struct_fields__:
            if getattr(old_part, name) != getattr(new_part, name):
                yield name.replace("_", " ")


def _chosen(config: ContainerConfig) -> ContainerConfig:
    """Return a configuration without the values that differ after every replacement.

    Arguments cannot be compared, because only the events of older engines have them in the clear.
    """
    config, _ = split_config(config)
    labels = {key: value for key, value in (config.labels or {}).items() if not key.startswith("com.docker.compose.")}
    return replace(config, hostname="", labels=labels)
