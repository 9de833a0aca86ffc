"""An alternative history in memory, to which transactions can be added.

They are executed as by the engine's application: all commands or none, on the newest states.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from engine.aggregates.catalog import ALL_DECIDERS
from engine.aggregates.decider import Cause, Command, Recorded
from engine.aggregates.image import content
from engine.aggregates.network.network import NetworkState
from engine.aggregates.values.ids import ChainID, Digest
from engine.projections.containers import Containers
from engine.projections.images import Images
from engine.projections.networks import Networks
from engine.projections.volumes import Volumes
from replay.log.state import StateAt

_BY_COMMAND = {command: decider for decider in ALL_DECIDERS for command in decider.commands}


class Views(msgspec.Struct, frozen=True, kw_only=True):
    """The data that an engine would read from this state; later changes are not included."""

    containers: Containers
    images: Images
    networks: Networks
    volumes: Volumes


class Branch:
    """A history that continues from a state.

    Attributes:
        engine_state: Advances with each transaction.
        events: The new events, numbered from the moment of the fork.
    """

    def __init__(self, engine_state: StateAt) -> None:
        self.engine_state = engine_state
        self.events: list[Recorded] = []
        self._versions: dict[str, int] = {}

    def state(self, kind: str, key: str) -> Any:
        """Return the fold of a stream; the initial state for an unknown key."""
        decider = self.engine_state.deciders[kind]
        state = self.engine_state.states.get(decider.stream(key))
        return decider.initial(key) if state is None else state

    def living(self, kind: str, key: str) -> Any:
        """Return the fold of a stream that has not ended, or None."""
        stream = self.engine_state.deciders[kind].stream(key)
        exists = stream in self.engine_state.states and not self.engine_state.ended(stream)
        return self.engine_state.states[stream] if exists else None

    def execute(self, commands: Iterable[Command], *, cause: Cause, time_ns: int) -> Sequence[Recorded]:
        """Execute one transaction, and return its events.

        Raises:
            Rejected: A command was refused; nothing has changed.
        """
        return [self._append(stream, event, cause, time_ns) for stream, event in self.try_out(commands)]

    def try_out(self, commands: Iterable[Command]) -> list[tuple[str, Any]]:
        """Return the streams and events of a transaction without executing it.

        Raises:
            Rejected: A command was refused.
        """
        states: dict[str, Any] = {}
        decided: list[tuple[str, Any]] = []
        for command in commands:
            decider = _BY_COMMAND[type(command)]
            stream = decider.stream(command.key)
            state = states[stream] if stream in states else self.state(decider.name, command.key)
            for event in decider.decide(state, command):
                state = decider.evolve(state, event)
                decided.append((stream, event))
            states[stream] = state
        return decided

    def copy(self, recorded: Recorded) -> bool:
        """Add a recorded event with a number of this history. Return False if it is impossible here."""
        decider = self.engine_state.deciders[recorded.kind]
        try:
            decider.evolve(self.state(recorded.kind, recorded.key), recorded.event)
        except (AssertionError, LookupError, ValueError):
            return False
        self._append(recorded.stream, recorded.event, recorded.cause, recorded.time_ns)
        return True

    def views(self) -> Views:
        views = Views(containers=Containers(), images=Images(), networks=Networks(), volumes=Volumes())
        for view in (views.containers, views.images, views.networks, views.volumes):
            (kind,) = view.kinds
            for stream, state in self.engine_state.states.items():
                if stream.startswith(f"{kind}:") and not self.engine_state.ended(stream):
                    view.settle(stream, state)
        return views

    def used_content(self, *, without: str) -> tuple[frozenset[Digest], frozenset[ChainID]]:
        """Return the blobs and layers that would be in use without one image."""
        images = (image for image in self.engine_state.living("image") if image.image_id != without)
        return content.used(images, self.engine_state.living("container"), self.engine_state.living("transfer"))

    def find_network(self, reference: str) -> NetworkState | None:
        """Return a network by id or name."""
        for state in self.engine_state.living("network"):
            if reference in (state.network_id, state.settings.name):
                return state if isinstance(state, NetworkState) else None
        return None

    def _append(self, stream: str, event: Any, cause: Cause, time_ns: int) -> Recorded:
        version = self._versions[stream] = self._versions.get(stream, 0) + 1
        position = self.engine_state.position + 1
        recorded = Recorded(
            position=position, stream=stream, version=version, time_ns=time_ns, cause=cause, event=event
        )
        self.engine_state.advance([recorded])
        self.events.append(recorded)
        return recorded
