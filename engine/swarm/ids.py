"""Random identifiers of a swarm and its nodes."""

from engine.aggregates.values.swarm.cluster import ID_BYTES, NodeID, SwarmID, new_id
from engine.lib.entropy import Entropy

HISTORY_BYTES = 8
PEERS = 1 << 53
"""Raft ids are random, and at most this."""


def new_swarm_id(entropy: Entropy) -> SwarmID:
    return SwarmID(new_id(entropy.token(ID_BYTES)))


def new_node_id(entropy: Entropy) -> NodeID:
    return NodeID(new_id(entropy.token(ID_BYTES)))


def new_history(entropy: Entropy) -> str:
    """Return the name of the history that begins at a fork."""
    return entropy.token(HISTORY_BYTES).hex()


def new_peer(entropy: Entropy) -> int:
    """Return the Raft id of a new member. The probability that an earlier member has had it is negligible."""
    return entropy.below(PEERS) + 1
