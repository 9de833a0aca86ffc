"""`cluster/` below the data root: a node's keys, and for a manager the cluster's log.

An engine without a cluster loads this module, so it imports the rest when it is needed.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from engine.aggregates.values.swarm.cluster import ForkPoint
from engine.entropy import Entropy
from engine.errors import DriverError

if TYPE_CHECKING:
    from engine.eventlog.cluster_keys import KeyFile

KEYS = "keys"
LOG = "events.db"
DISPOSABLE = "disposable"
"""While this file exists, the log is one that the engine is creating or giving up, and a start may delete it."""


class ClusterFolder:
    def __init__(self, data_root: Path, entropy: Entropy) -> None:
        self.path = data_root / "cluster"
        self._entropy = entropy

    @property
    def key_file(self) -> KeyFile:
        from engine.eventlog.cluster_keys import KeyFile

        return KeyFile(self.path / KEYS, self._entropy)

    @property
    def has_foreign_log(self) -> bool:
        """On a node that is no manager: whether there is a log that somebody else has put here."""
        return (self.path / LOG).exists() and not (self.path / DISPOSABLE).exists()

    def mark_disposable(self) -> None:
        """Allow the deletion of the log, also after a crash. Raises DriverError."""
        try:
            if self.path.exists():
                (self.path / DISPOSABLE).touch()
                sync_path(self.path)
        except OSError as error:
            raise DriverError("give up the swarm's log", f"{self.path}: {error.strerror}") from error

    def keep(self) -> None:
        """Undo `mark_disposable`."""
        (self.path / DISPOSABLE).unlink(missing_ok=True)

    async def fork_log(self, peer: int) -> ForkPoint:
        """Make this manager the only member. The log must not be in use. May be repeated. Raises DriverError."""
        from engine.raft.core.messages import PeerID
        from engine.raft.force_new_cluster import force_new_cluster

        fork = await trio.to_thread.run_sync(force_new_cluster, self.path, PeerID(peer))
        return ForkPoint(position=fork.position, seal=fork.chain_hash.hex(), uncertain_from=fork.uncertain_from)

    def remove_log(self) -> None:
        """Remove the log of a worker, which may have been a manager. Blocking. Raises OSError."""
        for path in self.path.iterdir():
            if path.is_dir():
                shutil.rmtree(path, ignore_errors=True)
            elif path.name not in (KEYS, DISPOSABLE):
                path.unlink(missing_ok=True)
        self.keep()

    def set_aside(self, prefix: str) -> Path:
        """Move the folder into a new one in the data root, and return that. Blocking. Raises DriverError."""
        try:
            aside = Path(tempfile.mkdtemp(prefix=prefix, dir=self.path.parent))
            self.path.rename(aside / self.path.name)
        except OSError as error:
            raise DriverError("set the swarm's log aside", f"{self.path}: {error.strerror}") from error
        return aside

    async def remove(self) -> None:
        if self.path.exists():
            await trio.to_thread.run_sync(self.remove_log)  # first, so that no crash leaves it without its mark
        await trio.to_thread.run_sync(partial(shutil.rmtree, self.path, ignore_errors=True))


def sync_path(path: Path) -> None:
    """Write a file, or the names in a folder, to disk. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
