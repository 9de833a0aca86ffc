"""Converts requests of users about a cluster and its nodes to commands, with new tokens, keys and roots.

Owns everything that must be generated or encrypted before a command can be created. Does not know how commands reach
the log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine.aggregates.decider import Cause, Command
from engine.aggregates.swarm.cluster import AddManager, CreateCluster, DropManager, UpdateCluster
from engine.aggregates.swarm.node import AdmitNode, NodeState, UpdateNode
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.swarm.cluster import ID_BYTES, ClusterSpec, NodeSpec, Role, RootCertificate, new_id
from engine.eventlog.cluster_keys import KEY_BYTES, readable
from engine.peers import certificates
from engine.planning.swarm.membership import (
    InitSwarm,
    Rotations,
    SigningRoot,
    address_pools,
    data_path_port,
    own_data_address,
)
from engine.planning.swarm.networks import INGRESS, create_swarm_network

if TYPE_CHECKING:
    from engine.reactors.swarm.manager.manager import Manager


class Settings:
    """Methods raise Rejected."""

    def __init__(self, manager: Manager) -> None:
        self._manager = manager

    async def create(self, request: InitSwarm, root: certificates.Root, cause: Cause) -> None:
        """Append the first events of a new cluster, including this node."""
        manager = self._manager
        sealed_root = RootCertificate(trust=root.trust, key=manager.seal(root.key))
        pools, subnet_size = address_pools(request)
        create = CreateCluster(
            cluster_id=manager.cluster_id,
            at=manager.now_ns(),
            spec=request.spec,
            root=sealed_root,
            worker_token=self.new_token(sealed_root),
            manager_token=self.new_token(sealed_root),
            unlock_key=manager.seal(manager.random(KEY_BYTES)),
            pools=pools,
            subnet_size=subnet_size,
            data_path_port=data_path_port(request.data_path_port),
            manager=manager.node_id,
            tunnel_version=6 if ":" in own_data_address(manager.addresses) else 4,
        )
        admit = AdmitNode(
            node_id=manager.node_id,
            at=manager.now_ns(),
            spec=NodeSpec(role=Role.MANAGER, availability=request.availability),
            peer=manager.log.id,
            manager_address=manager.addresses.advertise,
        )
        await manager.execute(create, admit, manager.readiness(), cause=cause)
        ingress = NetworkID(new_id(manager.random(ID_BYTES)))
        await manager.execute(*create_swarm_network(manager.views, INGRESS, ingress, manager.now_ns()), cause=cause)
        await manager.settle_identity()

    async def update(
        self, version: int, spec: ClusterSpec, signing_root: SigningRoot, rotations: Rotations, cause: Cause
    ) -> None:
        """Change the settings, and generate requested tokens, keys and roots. Return when this manager has applied
        them."""
        manager = self._manager
        state = manager.cluster
        next_root = await manager.authority.next_root(signing_root, spec)
        command = UpdateCluster(
            cluster_id=state.id,
            at=manager.now_ns(),
            version=version,
            spec=spec,
            worker_token=self.new_token(state.root) if rotations.worker_token else None,
            manager_token=self.new_token(state.root) if rotations.manager_token else None,
            unlock_key=manager.seal(manager.random(KEY_BYTES)),
            rotates_unlock_key=rotations.unlock_key,
            next_root=next_root,
        )
        await manager.execute(command, cause=cause)
        await manager.settle_identity()

    async def update_node(self, node: NodeState, version: int, spec: NodeSpec, cause: Cause) -> None:
        """Refused if the last manager would be demoted, or if too few of the others can be reached."""
        manager = self._manager
        commands: list[Command] = []
        if spec.role is Role.WORKER and node.spec.role is Role.MANAGER:
            commands.append(DropManager(cluster_id=manager.cluster_id, node_id=node.id))
            manager.rules.check_demotion(node.id)  # also here, because without a majority no leader would say it
        elif spec.role is Role.MANAGER and node.spec.role is Role.WORKER:
            commands.append(AddManager(cluster_id=manager.cluster_id, node_id=node.id))
        update = UpdateNode(node_id=node.id, at=manager.now_ns(), version=version, spec=spec)
        await manager.execute(*commands, update, cause=cause)

    def unlock_key(self) -> str:
        """Return the key in the format for users: `SWMKEY-1-...`; "" if managers are not locked. Also raises
        DriverError."""
        sealed = self._manager.cluster.unlock_key
        return readable(self._manager.open(sealed)) if sealed is not None else ""

    def new_token(self, root: RootCertificate | None) -> EncryptedValue:
        assert root is not None, "a cluster has a root"
        random = self._manager.random(certificates.SECRET_BYTES)
        return self._manager.seal(certificates.join_token(root.trust.certificate, random).encode())
