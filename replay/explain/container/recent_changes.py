"""Finds what changed shortly before an event of a container.

Candidates are changes of its limits, networks and health, commands that people ran in it, other containers on its
networks that ended, restarts of the engine, and differences from the previous container with the same name.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import islice

from engine.aggregates.container import events as c
from engine.aggregates.container import exec as x
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Event, Recorded
from engine.aggregates.system import daemon
from engine.aggregates.system.names import NameKind, NameReserved, name_key
from engine.aggregates.values.container.config import Resources
from engine.clock import SECOND_NS
from replay.explain.container.exit_sentences import size
from replay.explain.container.runs import RECORDED_WITHIN_NS, Past, asked_to_end, past_of
from replay.explain.container.state_sentences import Verdict
from replay.explain.explanation import CHANGES_MAX, Change
from replay.log.reader import Log
from replay.output.event_sentences import exit_words
from replay.output.people import is_person, person

SHORTLY_NS = 600 * SECOND_NS
EVENTS_MAX = 20_000
"""The number of events that are examined, backwards from the moment."""
REPLACED_NS = 86_400 * SECOND_NS
"""A container is compared with its predecessor if it was created within this time before the event."""
NEIGHBOURS_MAX = 20


Names = Callable[[str], str]
"""Returns the name of a network id."""


def recent_changes(log: Log, past: Past, about: Verdict, network_name: Names) -> tuple[Change, ...]:
    """Return the most important changes, oldest first, without those that the verdict mentions."""
    found = [*_replacement(log, past, about), *_addresses(past, network_name), *_before(log, past, about, network_name)]
    if past.state.alive:
        later = (each for each in past.own if each.position > about.position and not _is_said(each.event, about))
        found += [change for recorded in later for change in _own(past, recorded, network_name)]
    elif past.runs and past.runs[-1].end is not None and about.at < past.runs[-1].end.time_ns - RECORDED_WITHIN_NS:
        found = [change for change in found if change.time_ns <= about.at]  # it ended while no engine ran
    chosen = sorted(found, key=lambda change: (change.weight, -change.time_ns))[:CHANGES_MAX]
    return tuple(sorted(chosen, key=lambda change: change.time_ns))


def _addresses(past: Past, network_name: Names) -> Iterator[Change]:
    """Yield addresses that the last start changed, because clients may still use the old ones."""
    starts = [run.last(c.ContainerStarted) for run in past.runs[-2:]]
    if len(starts) < 2 or past.runs[-1].end is not None or starts[0] is None or starts[1] is None:
        return
    before, now = (_addresses_of(start.event) for start in starts if start is not None)
    for network_id, address in now.items():
        if address != before.get(network_id, address):
            words = f"its address on network {network_name(network_id)} became {address}; it was {before[network_id]}"
            yield Change(starts[1].time_ns, words, 1)


def _addresses_of(started: Event) -> dict[str, str]:
    assert isinstance(started, c.ContainerStarted)
    return {end.network_id: end.ipv4_address or end.ipv6_address for end in started.endpoints}


def _before(log: Log, past: Past, about: Verdict, network_name: Names) -> Iterator[Change]:
    key = past.own[0].key
    neighbours: set[str] = set()
    for recorded in islice(log.newest_first(upto=about.position - 1), EVENTS_MAX):
        if recorded.time_ns < about.at - SHORTLY_NS:
            break
        if recorded.key == key:
            if not _is_said(recorded.event, about):
                yield from _own(past, recorded, network_name)
        elif isinstance(recorded.event, c.ContainerExited):
            if not about.failure:
                continue  # requested by a person, so it is not relevant for others
            if recorded.stream in neighbours or len(neighbours) == NEIGHBOURS_MAX:
                continue  # only its newest end counts
            neighbours.add(recorded.stream)
            yield from _neighbour(log, past.state, recorded)
        elif isinstance(recorded.event, x.ExecCreated) and recorded.event.container_id == key:
            if is_person(recorded.cause.actor):
                text = f"{person(recorded.cause.actor)} ran {recorded.event.entrypoint!r} in it"
                yield Change(recorded.time_ns, text, 2)
        elif recorded.kind == "daemon" and not about.with_host:
            yield from _engine(recorded)


def _is_said(event: Event, about: Verdict) -> bool:
    """Return whether the verdict already says it."""
    match event:
        case c.ContainerHealthReported():
            return "unhealthy" in about.text
        case c.ContainerOutOfMemory():
            return "memory" in about.text
        case _:
            return False


def _own(past: Past, recorded: Recorded, network_name: Names) -> Iterator[Change]:
    event, who = recorded.event, person(recorded.cause.actor)
    match event:
        case c.ContainerUpdated(resources=Resources() as resources) | c.ContainerUpdateRequested(resources=resources):
            if is_person(recorded.cause.actor):
                yield Change(recorded.time_ns, f"{who} changed {_limit(past, recorded, resources.memory)}", 0)
        case c.ContainerDisconnectRequested():
            yield Change(recorded.time_ns, f"{who} disconnected it from network {network_name(event.network_id)}", 0)
        case c.ContainerConnected(attachment=attachment):
            yield Change(recorded.time_ns, f"it was connected to network {attachment.name}", 0)
        case c.ContainerConnectFailed():
            yield Change(recorded.time_ns, f"it could not join network {network_name(event.network_id)}", 0)
        case c.ContainerHealthReported() if event.status.value == "unhealthy":
            said = event.last.output.strip().splitlines()
            output = f": {said[-1].strip()[:80]!r}" if said else ""
            yield Change(recorded.time_ns, f"its health check failed{output}", 1)
        case c.ContainerOutOfMemory():
            yield Change(recorded.time_ns, "the kernel killed a process in it for lack of memory", 0)
        case c.ContainerRenamed():
            yield Change(recorded.time_ns, f"{who} renamed it from {event.old_name}", 3)


def _limit(past: Past, update: Recorded, memory: int) -> str:
    """Name the limit that an update changed. memory: bytes; the event has all limits, also those that stay."""
    before = 0
    for each in reversed(past.own[: bisect_left(past.own, update.position, key=lambda one: one.position)]):
        match each.event:
            case c.ContainerUpdated(resources=Resources(memory=before)):
                break
            case c.ContainerCreated() as created:
                before = created.host.memory
    if memory in (0, before):
        return "its limits"
    return f"its memory limit to {size(memory)}" + (f"; it was {size(before)}" if before else "")


def _neighbour(log: Log, state: ContainerState, recorded: Recorded) -> Iterator[Change]:
    """Describe the end of a container on the same network."""
    other = past_of(list(log.history(recorded.stream, upto=recorded.position)))
    shared = {a.name for a in state.networks} & {a.name for a in other.state.networks} - {"bridge", "host", "none"}
    ended = other.runs[-1]
    if not shared or ended.exited is None or other.state.name == state.name:
        return
    name, asked = f"{other.state.name}, on the same network,", asked_to_end(ended)
    if asked is not None:
        text = f"{person(asked.cause.actor)} {_verb(asked.event)} {name[:-1]}"
    else:
        text = f"{name} ended with exit code {exit_words(ended.exited.exit_code)}"
    yield Change(ended.exited.at, text, 1)


def _verb(asked: Event) -> str:
    match asked:
        case c.ContainerStopRequested():
            return "restarted" if asked.restart else "stopped"
        case c.ContainerRemoveRequested():
            return "removed"
        case _:
            return "killed"


def _engine(recorded: Recorded) -> Iterator[Change]:
    match recorded.event:
        case daemon.DaemonStarted() as started if started.upgraded_from:
            yield Change(recorded.time_ns, f"the engine was upgraded to {started.version}", 1)
        case daemon.DaemonStarted() as started if started.rebooted:
            yield Change(recorded.time_ns, "the host had booted, and the engine started", 1)
        case daemon.DaemonStarted() as started if started.crashed:
            yield Change(recorded.time_ns, "the engine started again after it had crashed", 2)


def _replacement(log: Log, past: Past, about: Verdict) -> Iterator[Change]:
    """Describe the differences from the last container with this name."""
    created = past.own[0]
    if about.at - created.time_ns > REPLACED_NS or not isinstance(created.event, c.ContainerCreated):
        return
    owners = [
        recorded.event.owner
        for recorded in log.history(f"name:{name_key(NameKind.CONTAINER, created.event.name)}", upto=created.position)
        if isinstance(recorded.event, NameReserved) and recorded.event.owner != created.key
    ]
    if not owners:
        return
    old = next(log.history(f"container:{owners[-1]}"), None)
    if old is None or not isinstance(old.event, c.ContainerCreated):
        return
    new, before, who = created.event, old.event, person(created.cause.actor)
    if (new.config.image, new.image_id) != (before.config.image, before.image_id):
        same = new.config.image == before.config.image
        what = f"a newer {new.config.image}" if same else f"image {new.config.image} instead of {before.config.image}"
        yield Change(created.time_ns, f"{who} replaced the container: {what}", 0)
    elif fields := ", ".join(_different(before, new)):
        yield Change(created.time_ns, f"{who} replaced the container: other settings ({fields})", 0)


def _different(before: c.ContainerCreated, new: c.ContainerCreated) -> Iterator[str]:
    for one, other in ((before.config, new.config), (before.host, new.host)):
        for name in one.__struct_fields__:
            if getattr(one, name) != getattr(other, name) and name != "hostname":
                yield name.replace("_", " ")
