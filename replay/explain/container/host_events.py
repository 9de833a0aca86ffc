"""Finds what happened to the engine and the host around the end of a container."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import islice

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Recorded
from engine.aggregates.network import ports
from engine.aggregates.system import daemon
from replay.explain.container.start_error_sentences import PortHolder
from replay.log.names import container_name
from replay.log.reader import Log

LOOKED_AT = 5_000
"""The number of events that are examined before and after the end. Recovery follows directly after a start."""


class HostNews(msgspec.Struct, frozen=True, kw_only=True):
    """started: the engine's last start before the end; started_again: its first start after it. supervisor_lost: the
    last loss before the end. port_holder: returns the container that had a port of the host then."""

    started: daemon.DaemonStarted | None = None
    started_position: int = 0
    started_again: daemon.DaemonStarted | None = None
    supervisor_lost: daemon.SupervisorLost | None = None
    port_holder: PortHolder = lambda _port: ""


def host_news(log: Log, position: int) -> HostNews:
    """Return what happened around a position."""
    before: list[Recorded] = []
    for recorded in islice(log.newest_first(upto=position), LOOKED_AT):
        if recorded.kind == "daemon":
            before.append(recorded)
            if isinstance(recorded.event, daemon.DaemonStarted):
                break
    after = (
        one for one in islice(log.events(after=position), LOOKED_AT) if isinstance(one.event, daemon.DaemonStarted)
    )
    return news_among(log, [*reversed(before), *islice(after, 1)], position)


def news_among(log: Log, events: Sequence[Recorded], position: int) -> HostNews:
    """Return the same, if the engine's own events around the position are known."""
    news = HostNews(port_holder=partial(_port_holder, log, position))
    for recorded in events:
        match recorded.event:
            case daemon.DaemonStarted() as started if recorded.position <= position:
                news = replace(news, started=started, started_position=recorded.position, supervisor_lost=None)
            case daemon.DaemonStarted() as started:
                return replace(news, started_again=started)
            case daemon.SupervisorLost() as lost if recorded.position <= position:
                news = replace(news, supervisor_lost=lost)
    return news


def _port_holder(log: Log, position: int, port: int) -> str:
    """Return the container with the latest reservation that was not released."""
    released = set()
    for recorded in islice(log.newest_first(upto=position), LOOKED_AT):
        match recorded.event:
            case ports.PortsReleased(container_id=container_id):
                released.add(container_id)
            case ports.PortsReserved(container_id=container_id, ports=reserved) if container_id not in released:
                if any(each.host_port == port for each in reserved):
                    return container_name(log, container_id, recorded.position)
    return ""
