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
from replay.fork.host import HostModel

Transaction = tuple[Command, ...]


class DataRoot:
    """Reads what the data root has besides the log, and notes what a copy of the log lacks."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.notes: dict[str, None] = {}
        """Sentences for the answer: what could not be known, and warnings of the engine."""

    def image_config(self, image: ImageState) -> ContainerConfig | None:
        """Return the settings that containers inherit from an image; None if its blob is missing or damaged."""
        if image.config is None:
            return None
        digest = image.config.digest.partition(":")[2]
        try:
            body = (self.path / "content" / "sha256" / digest).read_bytes()
        except OSError:
            return None
        return parse_image_config(body).config if hashlib.sha256(body).hexdigest() == digest else None


class CommandContext:
    """What one what-if command works with.

    Attributes:
        at: The command's time, in ns.
    """

    def __init__(self, branch: Branch, host: HostModel, data_root: DataRoot, at: int, command_line: str) -> None:
        self.branch = branch
        self.host = host
        self.data_root = data_root
        self.at = at
        self._seed = f"{branch.engine_state.position} {command_line}"
        self._id_count = 0

    def hex_id(self) -> str:
        """Return a new id with each call, always the same for the same command at the same moment."""
        self._id_count += 1
        return hashlib.sha256(f"{self._seed} {self._id_count}".encode()).hexdigest()

    def below(self, bound: int) -> int:
        """Return a pseudo-random number below a limit."""
        return int(self.hex_id(), 16) % bound

    @property
    def engine_data_root(self) -> str:
        """The engine's data root, derived from the containers' volumes; without any, that of the log."""
        for state in self.branch.engine_state.living("container"):
            for point in state.mounts:
                suffix = f"/volumes/{point.name}/_data"
                if point.type == "volume" and point.source.endswith(suffix):
                    return str(point.source.removesuffix(suffix))
        return str(self.data_root.path)

    def container(self, reference: str) -> ContainerState:
        """Return a container by its name or id, or raise NotFoundError."""
        state = self.branch.engine_state.states[self.branch.engine_state.find(reference, ("container",))]
        assert isinstance(state, ContainerState)
        return state

    def network(self, reference: str) -> NetworkState:
        """Return a network by its name or id, or raise NotFoundError."""
        state = self.branch.engine_state.states[self.branch.engine_state.find(reference, ("network",))]
        assert isinstance(state, NetworkState)
        return state
