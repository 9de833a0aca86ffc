"""A manager as the cluster's certificate authority: it signs with the root's key from the log, or asks an external CA.

Does not know: which nodes may have a certificate (peer_requests.py, sessions.py). Source of the messages: swarmkit
manager/controlapi/ca_rotation.go.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine.aggregates.values.swarm.cluster import ClusterSpec, NodeID, Role, RootCertificate, refused
from engine.drivers.interfaces.peers import PeerNetwork
from engine.errors import DriverError
from engine.peers import certificates
from engine.peers.certificates import InvalidCertificateError, Root
from engine.peers.cfssl import ExternalSigner
from engine.planning.swarm.membership import SigningRoot
from engine.reactors.swarm.identity import utc

if TYPE_CHECKING:
    from engine.reactors.swarm.manager.manager import Manager

NEEDS_CA = "there must be at least one valid, reachable external CA corresponding to the {} CA certificate"


class Authority:
    def __init__(self, manager: Manager, network: PeerNetwork) -> None:
        self._manager = manager
        self._network = network

    async def renew(self, node_id: NodeID, request: bytes) -> bytes:
        """Return a new certificate (PEM) for a node of this cluster. Raises DriverError."""
        node = self._manager.views.nodes.get(node_id)
        if node is None:
            raise DriverError("sign a certificate", f"node {node_id} is not part of this swarm")
        return await self.sign(node_id, node.peer, request)

    async def sign(self, node_id: NodeID, peer: int, request: bytes) -> bytes:
        """peer: 0 for a worker. Raises DriverError."""
        state = self._manager.cluster
        assert state.signing_root is not None, "a cluster has a root"
        return await self._sign(state.signing_root, state.spec, node_id, peer, request)

    async def _sign(
        self, root: RootCertificate, spec: ClusterSpec, node_id: NodeID, peer: int, request: bytes
    ) -> bytes:
        manager = self._manager
        try:
            if root.key is None or self._urls(root, spec):
                certificate = await self._external(root, spec).sign(request, node_id, peer, manager.cluster_id)
            else:
                certificate = certificates.sign(
                    Root(root.trust, manager.open(root.key)),
                    request,
                    node_id=node_id,
                    role=Role.MANAGER if peer else Role.WORKER,
                    peer=peer,
                    cluster_id=manager.cluster_id,
                    now=utc(manager.now_ns()),
                    expiry_s=(spec.certificate_expiry_ns or ClusterSpec().certificate_expiry_ns) / 1e9,
                )
        except InvalidCertificateError as error:
            raise DriverError("sign a certificate", str(error)) from error
        return certificate + root.cross.encode()

    def _urls(self, root: RootCertificate, spec: ClusterSpec) -> list[str]:
        current, wanted = self._manager.cluster_root, "".join(root.trust.certificate.split())
        return [each.url for each in spec.external_cas if wanted in "".join((each.certificate or current).split())]

    def _external(self, root: RootCertificate, spec: ClusterSpec) -> ExternalSigner:
        own = self._manager.identity.credentials
        return ExternalSigner(self._network, self._urls(root, spec), root.trust.certificate, own)

    async def next_root(self, given: SigningRoot, spec: ClusterSpec) -> RootCertificate | None:
        """Return the root to which an update rotates, or None. Raises Rejected, also if nobody could sign afterwards,
        and DriverError."""
        manager, state = self._manager, self._manager.cluster
        assert state.root is not None, "a cluster has a root"
        if not (given.certificate or given.key or spec.force_rotate != state.spec.force_rotate):
            if spec.external_cas != state.spec.external_cas:
                await self._check(state.next_root or state.root, spec, "next" if state.next_root else "current")
            return None
        try:
            new = certificates.root_of(given.certificate, given.key, utc(manager.now_ns()))
        except InvalidCertificateError as error:
            raise refused("InvalidArgument", str(error)) from error
        key = manager.seal(new.key) if new.key else None
        root = RootCertificate(trust=new.trust, key=key, cross=await self._cross_signed(state.root, new))
        await self._check(root, spec, "desired")
        return root

    async def _cross_signed(self, old: RootCertificate, new: Root) -> str:
        if old.trust == new.trust:
            return ""
        if old.key is not None:
            return certificates.cross_signed(Root(old.trust, self._manager.open(old.key)), new.trust)
        if not new.key:
            raise refused(
                "InvalidArgument", "rotating from one external CA to a different external CA is not supported"
            )
        return await self._external(old, self._manager.cluster.spec).cross_sign(new)

    async def _check(self, root: RootCertificate, spec: ClusterSpec, which: str) -> None:
        """A root without a key must prove that it works: it signs for this manager, as a trial. Raises Rejected."""
        manager = self._manager
        if root.key is None:
            request = certificates.request_of(manager.identity.keys.node)
            try:
                await self._sign(root, spec, manager.node_id, manager.log.id, request)
            except DriverError as error:
                raise refused("InvalidArgument", f"{NEEDS_CA.format(which)}: {error.message}") from error
