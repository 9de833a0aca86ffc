"""The recorded result of each run of each container, for an alternative history."""

from __future__ import annotations

from collections.abc import Iterable

from engine.aggregates.container import events as e
from engine.aggregates.decider import Recorded
from engine.aggregates.values.network.endpoints import Endpoint
from engine.planning.transactions import EphemeralRange

Run = tuple[str, int]
"""Container and run."""


class RecordedRuns:
    """What the log says about each run.

    Attributes:
        requested_at: When its start was requested, in ns.
        starts: How it began.
        ends: How it ended.
        ended_on_request: The runs whose end somebody requested.
    """

    def __init__(self, history: Iterable[Recorded]) -> None:
        self.requested_at: dict[Run, int] = {}
        self.starts: dict[Run, e.ContainerStarted | e.ContainerStartFailed] = {}
        self.ends: dict[Run, e.ContainerExited] = {}
        self.ended_on_request: set[Run] = set()
        self._endpoints: dict[tuple[Run, str], Endpoint] = {}
        runs: dict[str, int] = {}
        ending: set[str] = set()
        for recorded in history:
            container = recorded.key
            match recorded.event:
                case e.ContainerStartRequested() as event:
                    runs[container] = event.run
                    self.requested_at[container, event.run] = event.at
                    ending.discard(container)
                case e.ContainerStarted() | e.ContainerStartFailed() as event:
                    self.starts[container, event.run] = event
                    for endpoint in getattr(event, "endpoints", ()):
                        self._endpoints[(container, event.run), endpoint.network_id] = endpoint
                case e.ContainerConnected(endpoint=Endpoint() as endpoint):
                    self._endpoints[(container, runs.get(container, 0)), endpoint.network_id] = endpoint
                case e.ContainerStopRequested() | e.ContainerRemoveRequested() | e.ContainerKillRequested(ends=True):
                    ending.add(container)
                case e.ContainerExited() as event:
                    self.ends[container, event.run] = event
                    if container in ending:
                        self.ended_on_request.add((container, event.run))
                case _:
                    pass

    def endpoint_id(self, run: Run, network_id: str) -> str:
        """Return the endpoint id of a run on a network; "" if it was never there."""
        endpoint = self._endpoints.get((run, network_id))
        return endpoint.endpoint_id if endpoint is not None else ""

    def ports(self, run: Run) -> EphemeralRange:
        """Return the range of a run's recorded host ports, for ports that are selected automatically."""
        started = self.starts.get(run)
        ports = [port.host_port for port in getattr(started, "ports", ())]
        return EphemeralRange(first=min(ports), last=max(ports)) if ports else EphemeralRange()
