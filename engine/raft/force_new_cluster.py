"""Creates a new cluster from one surviving manager, after the majority is permanently lost.

This is `swarm init --force-new-cluster`.

Owns: the remaining members, and events whose commit is uncertain: all of them are kept, because they may include
acknowledged ones. Does not know: how other managers are informed. The caller records the values of `Fork`, and gives
the new history a name by which managers of the old one are refused.
"""

from pathlib import Path

import msgspec

from engine.eventlog.codec import EventCodec
from engine.eventlog.mapper import EventMapper
from engine.eventlog.upcasters import UPCASTERS
from engine.eventlog.write.store import LogStore, damage_reported
from engine.raft.core.messages import Change, ChangeKind, Entry, HardState, PeerID
from engine.raft.storage import ClusterRecorder


class Fork(msgspec.Struct, frozen=True, kw_only=True):
    """Where the new history leaves the old one.

    Attributes:
        position: The last event of the old history.
        chain_hash: The log's chain hash there.
        uncertain_from: The first event that was not known to be committed; position + 1 if all were.
        lost: The removed members.
    """

    position: int
    chain_hash: bytes
    uncertain_from: int
    lost: tuple[PeerID, ...]


def force_new_cluster(directory: Path, me: PeerID) -> Fork:
    """Make `me`, whose log this is, the only member. The log must not be in use. Blocking. Raises DriverError."""
    with damage_reported():
        store = LogStore(directory / "events.db", EventMapper(EventCodec((), UPCASTERS)), ClusterRecorder)
        recorder = store.log_recorder
        assert isinstance(recorder, ClusterRecorder)
        try:
            recorder.open()
            return _fork(recorder, me)
        finally:
            recorder.close()
            store.close()


def _fork(recorder: ClusterRecorder, me: PeerID) -> Fork:
    uncertain_from = recorder.position + 1
    for entry in range(recorder.applied + 1, recorder.tail.entry + 1):
        recorder.mark_applied(entry)
    configuration = recorder.configuration()
    changes = [Change(ChangeKind.ADD_VOTER, me)] if me not in configuration.voters else []
    lost = tuple(peer for peer in configuration.members if peer != me)
    changes += [Change(ChangeKind.REMOVE, peer) for peer in lost]
    position = recorder.position
    chain_hash = recorder.chain_hash
    term = recorder.hard_state.term + 1
    first = recorder.tail.entry + 1
    entries = [Entry(term, index, b"", (change,)) for index, change in enumerate(changes, first)]
    recorder.write(entries, HardState(term, me, first + len(entries) - 1))
    return Fork(position=position, chain_hash=chain_hash, uncertain_from=uncertain_from, lost=lost)
