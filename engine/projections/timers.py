"""What the last runs of `docker upgrade --all` and `docker backup --all` have left."""

from engine.aggregates.timer import DECIDER, TimerState
from engine.projections.states import States


class Timers(States[TimerState]):
    """The states by the name of the command."""

    def __init__(self) -> None:
        super().__init__(DECIDER, TimerState)
