"""Networks for `network ls` and `network inspect`. Lookup: full id, then name, then unique prefix."""

from typing import override

from engine.aggregates.network.network import DECIDER, NetworkState, NetworkStatus
from engine.lib.errors import Reason, Rejected
from engine.projections.states import States


class Networks(States[NetworkState]):
    """The node's networks by id."""

    def __init__(self) -> None:
        super().__init__(DECIDER, NetworkState)

    @override
    def changed(self, key: str, before: NetworkState | None, after: NetworkState | None) -> None:
        """Only the set of networks changes the revision, not their endpoints. A failed one leaves that set."""
        if before is None or after is None or after.status is NetworkStatus.FAILED:
            self.revision += 1

    def named(self, name: str) -> NetworkState | None:
        return next((state for state in self if state.settings.name == name), None)

    def lookup(self, reference: str) -> NetworkState | None:
        """Find by id, name or unique prefix; None if there is no match.

        Raises:
            Rejected: INVALID, for an ambiguous prefix.
        """
        state = self.get(reference) or self.named(reference) or self.by_prefix(reference)
        return state if state is not None and state.status is not NetworkStatus.FAILED else None

    def find(self, reference: str) -> NetworkState:
        """Like `lookup`, but raises Rejected(NOT_FOUND)."""
        state = self.lookup(reference)
        if state is None:
            raise Rejected(Reason.NOT_FOUND, f"network {reference} not found")
        return state
