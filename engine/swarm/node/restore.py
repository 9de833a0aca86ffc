"""The three ways in which a node becomes the only manager of an existing swarm.

| command | on a node that | takes the swarm from | method |
|---|---|---|---|
| `swarm init --force-new-cluster` | is a manager | its own log | `force_new_cluster` |
| `swarm init --force-new-cluster` | is in no swarm | a `cluster/` that was copied there | `adopt_copied_folder` |
| `ishmaeld restore-swarm` | is stopped | a backup anywhere | `restore_backup` |

Each verifies first, because a fork cannot be undone, and then only records `ForkCluster` in the node's own log.
`RoleRunner.resume` forks the swarm's log when it finds that, so a crash at any point is harmless.
"""

import logging
from pathlib import Path

import trio

from engine.aggregates.decider import Cause
from engine.aggregates.swarm.membership import AddressRequest, ForkCluster, LeaveSwarm, NodeAddresses
from engine.drivers.interfaces.network import NetworkReader
from engine.drivers.interfaces.peers import PeerNetwork
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Reason, Rejected
from engine.lib.removal import temporary_folder
from engine.planning.swarm.membership import JOIN_S, InitSwarm
from engine.swarm.identity import requested_root
from engine.swarm.ids import new_history, new_peer
from engine.swarm.node.backup import SwarmBackup, install_backup, read_backup, stage_backup
from engine.swarm.node.folder import SwarmFolder
from engine.swarm.node.joining import addresses_after_fork
from engine.swarm.node.role import LOCKED, WORKER, RoleRunner

logger = logging.getLogger("ishmael.swarm")


class SwarmRestorer:
    """Records the fork of a swarm. The caller holds `RoleRunner.lock`."""

    def __init__(
        self, store: StateStore, networks: NetworkReader, peers: PeerNetwork, folder: SwarmFolder, runner: RoleRunner
    ) -> None:
        self._store = store
        self._networks = networks
        self._peers = peers
        self._folder = folder
        self._runner = runner

    async def force_new_cluster(self, request: InitSwarm, cause: Cause) -> None:
        """Continue with this manager and all its data, without the other managers. Raises Rejected."""
        store = self._store
        runner = self._runner
        membership = runner.membership
        if not membership.peer or runner.is_locked:
            raise Rejected(Reason.UNAVAILABLE, LOCKED if runner.is_locked else WORKER)
        is_running = runner.role is not None
        unlock_key = runner.unlock_key
        if not is_running:
            await self._verify_log_of_failed_manager(unlock_key)
        elif runner.require_manager().views.nodes.get(membership.node_id) is None:
            raise Rejected(
                Reason.UNAVAILABLE, "this manager has not received the swarm's log, and cannot force a new cluster"
            )
        self._validate(request)
        interfaces = await self._networks.interfaces()
        addresses = await addresses_after_fork(
            self._peers, membership.addresses, request.addresses, interfaces, is_listening=is_running
        )
        fork = ForkCluster(
            at=store.clock.now_ns(),
            peer=new_peer(store.entropy),
            history=new_history(store.entropy),
            addresses=addresses,
        )
        with trio.CancelScope(shield=True):
            # The other managers refuse its connections before it becomes a cluster of its own.
            await store.log.execute(fork, cause=cause)
            await runner.stop()
            await self._start_alone(unlock_key)

    async def adopt_copied_folder(self, request: InitSwarm, cause: Cause) -> None:
        """Take over a manager's `cluster/` that was copied here, as in Docker's own guide. Raises Rejected."""
        self._validate(request)
        backup = await self._read(self._folder.path, b"")
        addresses = backup.addresses(request.addresses, await self._networks.interfaces())
        with trio.CancelScope(shield=True):
            await self._record_adoption(backup, addresses, cause)
            logger.warning("%s", " ".join(backup.summary(addresses)))
            await self._start_alone(b"")

    async def restore_backup(self, path: Path, requested: AddressRequest, unlock_key: bytes, cause: Cause) -> list[str]:
        """Replace this node's swarm by a backup, from the engine's next start on. Can be repeated if interrupted.

        Returns:
            What the administrator has to know.

        Raises:
            Rejected, DriverError, OSError: The backup or the addresses cannot be used.
        """
        store = self._store
        with temporary_folder(self._folder.path.parent, "restoring-") as scratch:
            staged = await trio.to_thread.run_sync(stage_backup, path, Path(scratch))
            backup = await self._read(staged, unlock_key)
            addresses = backup.addresses(requested, await self._networks.interfaces())
            await self._runner.stop()
            if self._runner.membership.joined:
                await store.log.execute(LeaveSwarm(at=store.clock.now_ns()), cause=cause)
            aside = await trio.to_thread.run_sync(install_backup, staged, self._folder.path)
        await self._record_adoption(backup, addresses, cause)
        return [*backup.summary(addresses), *([f"The former state of the swarm is in {aside}."] if aside else [])]

    def _validate(self, request: InitSwarm) -> None:
        """Refuse what a plain `swarm init` would refuse, although a fork keeps the swarm's settings and root."""
        request.spec.check()
        requested_root(request, self._store.clock.now_ns())

    async def _verify_log_of_failed_manager(self, unlock_key: bytes) -> None:
        try:
            backup = await self._read(self._folder.path, unlock_key)
        except (Rejected, DriverError) as error:
            raise Rejected(Reason.UNAVAILABLE, f"this manager cannot force a new cluster: {error.message}") from error
        if backup.node_id != self._runner.membership.node_id:
            raise Rejected(Reason.UNAVAILABLE, self._folder.foreign_log_message)

    async def _read(self, path: Path, unlock_key: bytes) -> SwarmBackup:
        return await trio.to_thread.run_sync(read_backup, path, unlock_key, self._store.entropy)

    async def _record_adoption(self, backup: SwarmBackup, addresses: NodeAddresses, cause: Cause) -> None:
        commands = backup.adoption(addresses, self._store.entropy, self._store.clock.now_ns())
        await self._store.log.execute(*commands, cause=cause)

    async def _start_alone(self, unlock_key: bytes) -> None:
        await self._runner.resume(unlock_key)
        with trio.move_on_after(JOIN_S):
            await self._runner.wait_until_prepared()
        if self._runner.failure:
            raise Rejected(Reason.SYSTEM, self._runner.failure)
