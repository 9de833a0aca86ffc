"""Finds what happened to the engine and the host around the end of a container."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Recorded
from engine.aggregates.network import ports
from engine.aggregates.system import daemon
from engine.aggregates.values.container.config import HostConfig
from replay.log.names import container_name
from replay.log.reader import Log

EVENTS_MAX = 5_000
"""The number of events that are examined before and after the end. Recovery follows directly after a start."""


class HostEvents(msgspec.Struct, frozen=True, kw_only=True):
    """The engine's starts and failures around the time at which a container exited or failed to start.

    Attributes:
        started: The engine's last start before the container ended.
        started_position: The log position of `started`.
        started_again: The engine's first start after the container ended.
        supervisor_lost: The last time, between `started` and the container's end, that the engine lost the supervisor
            (the parent process of all containers).
        port_holder: Given a host configuration and one of its host addresses and ports, returns the container that was
            using that address and port at the time.
    """

    started: daemon.DaemonStarted | None = None
    started_position: int = 0
    started_again: daemon.DaemonStarted | None = None
    supervisor_lost: daemon.SupervisorLost | None = None
    port_holder: Callable[[HostConfig, str, int], str] = lambda _host, _address, _port: ""


def host_events_around(log: Log, position: int) -> HostEvents:
    """Search the log around a position for the engine's previous and next start, and for a loss of the supervisor.

    The supervisor is the parent process of all containers. At most `EVENTS_MAX` events are read in each direction.
    """
    before: list[Recorded] = []
    for recorded in islice(log.newest_first(upto=position), EVENTS_MAX):
        if recorded.kind == "daemon":
            before.append(recorded)
            if isinstance(recorded.event, daemon.DaemonStarted):
                break
    after = (
        event_after
        for event_after in islice(log.events(after=position), EVENTS_MAX)
        if isinstance(event_after.event, daemon.DaemonStarted)
    )
    return host_events_among(log, [*reversed(before), *islice(after, 1)], position)


def host_events_among(log: Log, events: Sequence[Recorded], position: int) -> HostEvents:
    """Pick from `events` the engine's last start before a log position, and its first start after it.

    The result also says whether the engine lost the supervisor, the containers' parent process, between that last start
    and the position. Unlike `host_events_around`, this does not search the log for these events.
    """
    host_events = HostEvents(port_holder=partial(_port_holder, log, position))
    for recorded in events:
        match recorded.event:
            case daemon.DaemonStarted() as started if recorded.position <= position:
                host_events = replace(
                    host_events, started=started, started_position=recorded.position, supervisor_lost=None
                )
            case daemon.DaemonStarted() as started:
                return replace(host_events, started_again=started)
            case daemon.SupervisorLost() as lost if recorded.position <= position:
                host_events = replace(host_events, supervisor_lost=lost)
    return host_events


def _port_holder(log: Log, position: int, host: HostConfig, address: str, port: int) -> str:
    """Return the container with the latest colliding reservation that was not released."""
    # Docker's error has no protocol, and only the first port of a range.
    wanted = {
        (port, exposed.partition("/")[2].lower() or "tcp")
        for exposed, bindings in (host.port_bindings or {}).items()
        if any(binding.host_port.partition("-")[0] == str(port) for binding in bindings or ())
    }
    released = set()
    for recorded in islice(log.newest_first(upto=position), EVENTS_MAX):
        match recorded.event:
            case ports.PortsReleased(container_id=container_id):
                released.add(container_id)
            case ports.PortsReserved(container_id=container_id, ports=reserved) if container_id not in released:
                addresses = frozenset(held.host_ip for held in reserved if (held.host_port, held.protocol) in wanted)
                if addresses and not ports.is_free(addresses, address):
                    return container_name(log, container_id, recorded.position)
    return ""
