"""Finds out whether the engine kept a container's published ports open while no container served them.

During such a *hold*, new connections wait instead of being refused. The hold may have begun when this container
stopped, or when the container that it replaced did.
"""

from collections.abc import Iterator
from itertools import islice

from engine.aggregates.container import events as c
from engine.aggregates.values.ids import short
from engine.aggregates.values.network.port_holds import HOLD_S_MAX
from engine.lib.clock import SECOND_NS
from replay.explain.container.runs import ContainerHistory
from replay.explain.explanation import Change
from replay.log.reader import Log
from replay.output.event_sentences import describe_hold

EVENTS_MAX = 20_000
"""The number of events that are examined, backwards from the container's start."""


def held_ports(log: Log, history: ContainerHistory) -> Iterator[Change]:
    """Yield at most one line for `replay why` which says that the engine held the container's published ports.

    While a port is held, as during a restart, new connections wait instead of being refused. The line describes the
    last hold of the container's last run, or else the hold that was in force when that run started.
    """
    if not history.runs:
        return
    run = history.runs[-1]
    if (own := run.last(c.ContainerPortsHeld)) and isinstance(own.event, c.ContainerPortsHeld):
        yield Change(own.time_ns, describe_hold(own.event), 1)
        return
    started = run.last(c.ContainerStarted)
    if started is None or not isinstance(started.event, c.ContainerStarted) or not started.event.ports:
        return
    numbers = {port.host_port for port in started.event.ports if port.protocol == "tcp"}
    for recorded in islice(log.newest_first(upto=started.position), EVENTS_MAX):
        if recorded.time_ns < started.time_ns - HOLD_S_MAX * SECOND_NS:
            return
        event = recorded.event
        if isinstance(event, c.ContainerPortsHeld) and any(port.host_port in numbers for port in event.ports):
            if event.until > started.time_ns:
                owner = "" if recorded.key == started.key else f"it followed container {short(recorded.key)}, whose "
                yield Change(recorded.time_ns, owner + describe_hold(event), 1)
            return
