"""Turns requests of users about a swarm and its nodes into commands, with new tokens, keys and roots."""

from engine.aggregates.decider import Cause, Command
from engine.aggregates.swarm.cluster import AddManager, CreateCluster, DropManager, UpdateCluster
from engine.aggregates.swarm.node import AdmitNode, NodeState, UpdateNode
from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.swarm.cluster import ID_BYTES, NodeSpec, Role, RootCertificate, SwarmSpec, new_id
from engine.eventlog.cluster_keys import readable
from engine.eventlog.store import StateStore
from engine.planning.swarm.membership import (
    InitSwarm,
    Rotations,
    SigningRoot,
    address_pools,
    data_path_port,
    own_data_address,
)
from engine.planning.swarm.networks import INGRESS, create_swarm_network
from engine.raft.peers import certificates
from engine.swarm.manager.authority import CertificateAuthority
from engine.swarm.manager.local_node import LocalNode
from engine.swarm.manager.replica import Replica


class Settings:
    """Creates a swarm, and updates its settings and those of its nodes. All methods raise Rejected."""

    def __init__(
        self, store: StateStore, replica: Replica, authority: CertificateAuthority, local_node: LocalNode
    ) -> None:
        self._clock = store.clock
        self._entropy = store.entropy
        self._replica = replica
        self._authority = authority
        self._local_node = local_node

    async def create(self, request: InitSwarm, root: certificates.Root, cause: Cause) -> None:
        """Append the first events of a new swarm: its settings, this node, and the ingress network."""
        replica = self._replica
        authority = self._authority
        membership = replica.membership
        encrypted_root = RootCertificate(trust=root.trust, key=authority.cipher.encrypt(root.key))
        pools, subnet_size = address_pools(request)
        create = CreateCluster(
            cluster_id=membership.cluster_id,
            at=self._clock.now_ns(),
            spec=request.spec,
            root=encrypted_root,
            worker_token=authority.new_token(encrypted_root),
            manager_token=authority.new_token(encrypted_root),
            unlock_key=authority.new_unlock_key(),
            pools=pools,
            subnet_size=subnet_size,
            data_path_port=data_path_port(request.data_path_port),
            manager=membership.node_id,
            tunnel_version=6 if ":" in own_data_address(membership.addresses) else 4,
        )
        admit = AdmitNode(
            node_id=membership.node_id,
            at=self._clock.now_ns(),
            spec=NodeSpec(role=Role.MANAGER, availability=request.availability),
            peer=replica.log.id,
            manager_address=membership.addresses.advertise,
        )
        await replica.execute(create, admit, self._local_node.ready_report(), cause=cause)
        ingress_id = NetworkID(new_id(self._entropy.token(ID_BYTES)))
        create_ingress = create_swarm_network(replica.views, INGRESS, ingress_id, self._clock.now_ns())
        await replica.execute(*create_ingress, cause=cause)
        await self._local_node.sync()

    async def update(
        self, version: int, spec: SwarmSpec, signing_root: SigningRoot, rotations: Rotations, cause: Cause
    ) -> None:
        """Change the settings and rotate tokens, keys and roots. Return when this manager has applied the change."""
        authority = self._authority
        swarm = self._replica.swarm
        next_root = await authority.next_root(signing_root, spec)
        command = UpdateCluster(
            cluster_id=swarm.id,
            at=self._clock.now_ns(),
            version=version,
            spec=spec,
            worker_token=authority.new_token(swarm.root) if rotations.worker_token else None,
            manager_token=authority.new_token(swarm.root) if rotations.manager_token else None,
            unlock_key=authority.new_unlock_key(),
            rotates_unlock_key=rotations.unlock_key,
            next_root=next_root,
        )
        await self._replica.execute(command, cause=cause)
        await self._local_node.sync()

    async def update_node(self, node: NodeState, version: int, spec: NodeSpec, cause: Cause) -> None:
        """Change a node's spec. A demotion is refused if too few managers would remain, or can be reached."""
        cluster_id = self._replica.membership.cluster_id
        commands: list[Command] = []
        if spec.role is Role.WORKER and node.spec.role is Role.MANAGER:
            commands.append(DropManager(cluster_id=cluster_id, node_id=node.id))
            self._replica.rules.check_demotion(node.id)  # Also here: without a majority, no leader would check it.
        elif spec.role is Role.MANAGER and node.spec.role is Role.WORKER:
            commands.append(AddManager(cluster_id=cluster_id, node_id=node.id))
        update = UpdateNode(node_id=node.id, at=self._clock.now_ns(), version=version, spec=spec)
        await self._replica.execute(*commands, update, cause=cause)

    def unlock_key(self) -> str:
        """Return the key as users see it (`SWMKEY-1-...`), or "" without autolock. Also raises DriverError."""
        key = self._authority.unlock_key
        return readable(key) if key else ""
