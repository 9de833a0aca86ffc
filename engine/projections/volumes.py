"""Volumes for `volume ls` and `volume inspect`."""

from engine.aggregates.volume import DECIDER, VolumeState, VolumeStatus
from engine.lib.errors import Reason, Rejected
from engine.projections.states import States


class Volumes(States[VolumeState]):
    """The node's volumes by name."""

    def __init__(self) -> None:
        super().__init__(DECIDER, VolumeState)

    def find(self, name: str) -> VolumeState:
        """Find by full name. Raises Rejected(NOT_FOUND)."""
        state = self.get(name)
        if state is None:
            raise Rejected(Reason.NOT_FOUND, f"get {name}: no such volume")
        return state

    def is_gone(self, name: str) -> bool:
        """Whether the volume is removed or being removed, so that its directory must not be created again."""
        state = self.get(name)
        return state is None or state.status is not VolumeStatus.READY
