"""The context of a what-if command: the state at that moment, the host, and other data."""

from __future__ import annotations

import hashlib
from pathlib import Path

from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command
from engine.aggregates.image.image import ImageState
from engine.aggregates.network.network import NetworkState
from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.image.manifest import parse_image_config
from replay.fork.branch import Branch
from replay.fork.host import Host

Transaction = tuple[Command, ...]


class Beside:
    """Data beside the log in the data root, which a copy of the log lacks."""

    def __init__(self, data_root: Path) -> None:
        self.data_root = data_root
        self.notes: dict[str, None] = {}
        """Sentences for the answer: what could not be known, and warnings of the engine."""

    def image_config(self, image: ImageState) -> ContainerConfig | None:
        """Return the settings that containers inherit from an image, from the same blob that the engine reads; None if
        it is missing or damaged."""
        if image.config is None:
            return None
        digest = image.config.digest.partition(":")[2]
        try:
            body = (self.data_root / "content" / "sha256" / digest).read_bytes()
        except OSError:
            return None
        return parse_image_config(body).config if hashlib.sha256(body).hexdigest() == digest else None


class Scene:
    """One command. at: its time."""

    def __init__(self, branch: Branch, host: Host, beside: Beside, at: int, words: str) -> None:
        self.branch = branch
        self.host = host
        self.beside = beside
        self.at = at
        self._seed = f"{branch.engine_state.position} {words}"
        self._drawn = 0

    def hex_id(self) -> str:
        """Return a new id with each call, always the same for the same command at the same moment."""
        self._drawn += 1
        return hashlib.sha256(f"{self._seed} {self._drawn}".encode()).hexdigest()

    def below(self, bound: int) -> int:
        """Return a pseudo-random number below a limit."""
        return int(self.hex_id(), 16) % bound

    @property
    def data_root(self) -> str:
        """The engine's data root, derived from the containers' volumes; without any, that of the log."""
        for state in self.branch.engine_state.living("container"):
            for point in state.mounts:
                place = f"/volumes/{point.name}/_data"
                if point.type == "volume" and point.source.endswith(place):
                    return str(point.source.removesuffix(place))
        return str(self.beside.data_root)

    def container(self, word: str) -> ContainerState:
        """Raises NotFoundError."""
        state = self.branch.engine_state.states[self.branch.engine_state.find(word, ("container",))]
        assert isinstance(state, ContainerState)
        return state

    def network(self, word: str) -> NetworkState:
        """Raises NotFoundError."""
        state = self.branch.engine_state.states[self.branch.engine_state.find(word, ("network",))]
        assert isinstance(state, NetworkState)
        return state
