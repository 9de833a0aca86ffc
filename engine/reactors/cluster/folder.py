"""`cluster/` below the data root: a node's keys, and for a manager the cluster's log.

An engine without a cluster loads this module, so it imports the rest when it is needed.
"""

from __future__ import annotations

import shutil
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from engine.aggregates.values.cluster import ForkPoint
from engine.entropy import Entropy

if TYPE_CHECKING:
    from engine.eventlog.cluster_keys import KeyFile

KEYS = "keys"


class ClusterFolder:
    def __init__(self, data_root: Path, entropy: Entropy) -> None:
        self.path = data_root / "cluster"
        self._entropy = entropy

    @property
    def key_file(self) -> KeyFile:
        from engine.eventlog.cluster_keys import KeyFile

        return KeyFile(self.path / KEYS, self._entropy)

    async def fork_log(self, peer: int) -> ForkPoint:
        """Make this manager the only member. The log must not be in use. May be repeated. Raises PortError."""
        from engine.raft.fork import force_new_cluster
        from engine.raft.messages import PeerID

        fork = await trio.to_thread.run_sync(force_new_cluster, self.path, PeerID(peer))
        return ForkPoint(position=fork.position, seal=fork.seal.hex(), uncertain_from=fork.uncertain_from)

    def remove_log(self) -> None:
        """Remove the log of a worker, which may have been a manager. Blocking. Raises OSError."""
        for path in self.path.iterdir():
            if path.is_dir():
                shutil.rmtree(path, ignore_errors=True)
            elif path.name != KEYS:
                path.unlink(missing_ok=True)

    async def remove(self) -> None:
        await trio.to_thread.run_sync(partial(shutil.rmtree, self.path, ignore_errors=True))
