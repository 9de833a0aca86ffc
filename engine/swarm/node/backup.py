"""Reads, verifies and installs a copy of a manager's `cluster/`, from this machine or from another one.

The restored node takes the id in the backup's certificate, and a new Raft id. restore.py decides when.
"""

import shutil
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.swarm.membership import AddressRequest, ForkCluster, NodeAddresses, ReportJoined
from engine.aggregates.swarm_catalog import SWARM_DECIDERS
from engine.aggregates.values.network.interfaces import HostInterface
from engine.eventlog.cluster_keys import KeyFile, KeysLockedError, ValueCipher
from engine.eventlog.salvage import salvage
from engine.lib import shell
from engine.lib.entropy import Entropy
from engine.lib.errors import Reason, Rejected
from engine.lib.file_patterns import matching
from engine.lib.files import exists, is_directory, is_file, sync_path
from engine.planning.swarm.membership import PORT, node_addresses, split_address
from engine.projections.swarm.views import SwarmViews
from engine.raft.peers.certificates import identity_of
from engine.swarm.ids import new_history, new_peer
from engine.swarm.node.folder import DISPOSABLE, KEYS, LOG

_LOCKED = "the swarm in the backup is locked: `ishmaeld restore-swarm --unlock-key-file FILE` needs its unlock key"
_WRONG_KEY = "this unlock key does not open the backup: it needs the key that the swarm had when the backup was made"


class SwarmBackup:
    """A verified copy of a manager's `cluster/`. Use `read_backup`."""

    def __init__(self, views: SwarmViews, node_id: str, events: int) -> None:
        assert views.swarm is not None, "the log has begun"
        self._views = views
        self._swarm = views.swarm
        self._node = views.nodes.find(node_id)
        self._events = events
        self.node_id = self._node.id

    def addresses(self, requested: AddressRequest, interfaces: Sequence[HostInterface]) -> NodeAddresses:
        """Return the restored manager's addresses: by default those of the backup, if this machine has them.

        Raises:
            Rejected: An address is invalid, or the machine has several and the user must choose.
        """
        host, port = split_address(self._node.manager_address, PORT)
        if not requested.advertise and any(host in interface.addresses for interface in interfaces):
            requested = replace(requested, advertise=self._node.manager_address, listen=requested.listen or f":{port}")
        return node_addresses(requested, interfaces)

    def adoption(self, addresses: NodeAddresses, entropy: Entropy, at: int) -> tuple[Command, ...]:
        """Return the transaction that makes a node without a swarm the manager of this one."""
        joined = ReportJoined(
            at=at, cluster_id=self._swarm.id, node_id=self._node.id, peer=new_peer(entropy), addresses=addresses
        )
        return joined, ForkCluster(at=at, peer=joined.peer, history=new_history(entropy), addresses=addresses)

    def summary(self, addresses: NodeAddresses) -> Iterator[str]:
        """Yield what the backup contains, and what the administrator has to do next."""
        views = self._views
        kinds = ("nodes", "services", "networks", "secrets", "configs", "volumes")
        counts = ", ".join(f"{kind}: {len(getattr(views, kind))}" for kind in kinds)
        yield f"Found swarm {self._swarm.id} with {self._events} events; {counts}."
        yield f"This node is its only manager now, as {self._node.name} ({self._node.id}) at {addresses.advertise}."
        managers = [node for node in views.nodes if node.peer]
        other_nodes = [node for node in views.nodes if node.id != self._node.id]
        elsewhere = [node for node in other_nodes if node.manager_address != addresses.advertise]
        if others := sorted(node.name for node in elsewhere if node.peer):
            yield f"These managers must leave the swarm and join it again: {', '.join(others)}."
        if self._node.manager_address != addresses.advertise:
            yield (
                f"The backup was made on {self._node.name} at {self._node.manager_address}. If that is another machine"
                " that still exists, it must leave the swarm and join it again, because this node has its id now."
            )
        for node in other_nodes:
            if node.manager_address == addresses.advertise:
                yield (
                    shell.message(
                        t"This address was that of {node.name}, whose labels do not apply to this node."
                        t" Remove its entry with `docker node rm {node.id}` when it is down."
                    )
                )
        workers = sorted(node.name for node in elsewhere if not node.peer)
        if workers and all(node.manager_address != addresses.advertise for node in managers):
            yield (
                f"These workers do not know that address: {', '.join(workers)}. On each, run the command that"
                " `docker swarm join-token worker` prints. They need not leave first."
            )


def read_backup(folder: Path, unlock_key: bytes, entropy: Entropy) -> SwarmBackup:
    """Verify a copy of `cluster/`. Blocking.

    Raises:
        Rejected: It is incomplete, damaged or locked.
        DriverError: Its keys cannot be read, or do not belong to its log.
    """
    if not is_file(folder / KEYS):
        raise Rejected(Reason.INVALID, "the backup lacks the swarm's keys: make it with `replay backup --keys`")
    try:
        keys = KeyFile(folder / KEYS, entropy).read(unlock_key)
    except KeysLockedError as error:
        raise Rejected(Reason.INVALID, _WRONG_KEY if unlock_key else _LOCKED) from error
    views = SwarmViews.empty()
    identity = identity_of(keys.certificate)
    salvaged = salvage(folder, views.all(), "", SWARM_DECIDERS)
    if salvaged.problem:
        raise Rejected(Reason.INVALID, f"the backup cannot be used: {salvaged.problem}")
    swarm = views.swarm
    if swarm is None or swarm.worker_token is None or identity.node_id not in swarm.managers or not keys.values:
        raise Rejected(Reason.INVALID, "the backup's keys do not belong to a manager in its log")
    ValueCipher(keys.values, entropy).decrypt(swarm.worker_token)
    return SwarmBackup(views, identity.node_id, salvaged.position)


def stage_backup(backup: Path, scratch: Path) -> Path:
    """Copy the swarm's part of a backup into a folder, and return the copy. Blocking.

    Args:
        backup: A folder of `replay backup`, a data root, or the `cluster/` of either.
        scratch: An empty folder on the file system of the data root.

    Raises:
        Rejected: It has no log of a swarm.
        OSError: It cannot be copied.
    """
    source = backup / "cluster" if is_directory(backup / "cluster") else backup
    if not is_file(source / LOG):
        raise Rejected(Reason.INVALID, f"{backup} is not the backup of a manager")
    ignored = shutil.ignore_patterns("views.*", "*-shm", DISPOSABLE)
    copy = Path(shutil.copytree(source, scratch / "cluster", ignore=ignored))
    copy.chmod(0o700)
    _sync_tree(copy)
    return copy


def _sync_tree(path: Path) -> None:
    for child in matching(path, "*"):
        _sync_tree(child)
    sync_path(path)


def install_backup(copy: Path, folder: Path) -> Path | None:
    """Put a staged copy in the place of `cluster/`. Return where the former one is now, if there was one.

    Raises:
        OSError: A folder cannot be moved.
    """
    aside = Path(tempfile.mkdtemp(prefix="before-restore-", dir=folder.parent)) if exists(folder) else None
    if aside is not None:
        folder.rename(aside / folder.name)
    copy.rename(folder)
    sync_path(folder.parent)
    return aside
