"""The swarm's certificate authority. It signs with the root's key from the log, or asks an external CA.

Does not know which nodes may have a certificate (admission.py, leader/sessions.py). Source of the messages: swarmkit
manager/controlapi/ca_rotation.go.
"""

from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import NodeID, Role, RootCertificate, SwarmSpec, refused
from engine.drivers.interfaces.peers import PeerNetwork
from engine.eventlog.cluster_keys import KEY_BYTES
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError
from engine.planning.swarm.membership import SigningRoot
from engine.raft.core.messages import PeerID
from engine.raft.peers import certificates
from engine.raft.peers.certificates import InvalidCertificateError, Root
from engine.raft.peers.cfssl import ExternalSigner
from engine.raft.peers.frames import ManagerKeys
from engine.swarm.identity import NodeIdentity, utc
from engine.swarm.manager.replica import Replica

NEEDS_CA = "there must be at least one valid, reachable external CA corresponding to the {} CA certificate"


class CertificateAuthority:
    """Issues the credentials of nodes: certificates, join tokens, and the keys of managers.

    Attributes:
        cipher: Encrypts the keys and tokens that are stored in the log.
    """

    def __init__(self, store: StateStore, peers: PeerNetwork, replica: Replica, identity: NodeIdentity) -> None:
        assert identity.cipher is not None, "a manager has the key of values"
        self.cipher = identity.cipher
        self._store = store
        self._peers = peers
        self._replica = replica
        self._identity = identity

    # -- certificates --------------------------------------------------------------------------------------------------

    async def renew(self, node_id: NodeID, request: bytes) -> bytes:
        """Return a new certificate (PEM) for a node of this swarm. Raises DriverError."""
        node = self._replica.views.nodes.get(node_id)
        if node is None:
            raise DriverError("sign a certificate", f"node {node_id} is not part of this swarm")
        return await self.sign(node_id, node.peer, request)

    async def sign(self, node_id: NodeID, peer: int, request: bytes) -> bytes:
        """Return a certificate (PEM).

        Args:
            node_id: The node that it names.
            peer: The node's Raft id, or 0 for a worker.
            request: A certificate signing request (PEM).

        Raises:
            DriverError: The request is invalid, or the external CA has failed.
        """
        swarm = self._replica.swarm
        assert swarm.signing_root is not None, "a swarm has a root"
        return await self._sign(swarm.signing_root, swarm.spec, node_id, peer, request)

    async def _sign(self, root: RootCertificate, spec: SwarmSpec, node_id: NodeID, peer: int, request: bytes) -> bytes:
        cluster_id = self._replica.membership.cluster_id
        try:
            if root.key is None or self._external_urls(root, spec):
                certificate = await self._external_signer(root, spec).sign(request, node_id, peer, cluster_id)
            else:
                certificate = certificates.sign(
                    Root(root.trust, self.cipher.decrypt(root.key)),
                    request,
                    node_id=node_id,
                    role=Role.MANAGER if peer else Role.WORKER,
                    peer=peer,
                    cluster_id=cluster_id,
                    now=utc(self._store.clock.now_ns()),
                    expiry_s=(spec.certificate_expiry_ns or SwarmSpec().certificate_expiry_ns) / 1e9,
                )
        except InvalidCertificateError as error:
            raise DriverError("sign a certificate", str(error)) from error
        return certificate + root.cross.encode()

    def _external_urls(self, root: RootCertificate, spec: SwarmSpec) -> list[str]:
        """Return the external CAs of a root. One that names no certificate belongs to the current root."""
        pem = "".join(root.trust.certificate.split())
        current = self.root_certificate
        return [ca.url for ca in spec.external_cas if pem in "".join((ca.certificate or current).split())]

    def _external_signer(self, root: RootCertificate, spec: SwarmSpec) -> ExternalSigner:
        urls = self._external_urls(root, spec)
        return ExternalSigner(self._peers, urls, root.trust.certificate, self._identity.credentials)

    # -- roots ---------------------------------------------------------------------------------------------------------

    @property
    def root_certificate(self) -> str:
        """The certificate (PEM) whose digest is in join tokens, or "" while there is no log."""
        swarm = self._replica.views.swarm
        return swarm.root.trust.certificate if swarm is not None and swarm.root is not None else ""

    async def next_root(self, requested: SigningRoot, spec: SwarmSpec) -> RootCertificate | None:
        """Return the root to which an update of the swarm rotates, or None if it rotates nothing.

        Raises:
            Rejected: The root is invalid, or nobody could sign after the update.
            DriverError: The external CA has failed to cross-sign.
        """
        swarm = self._replica.swarm
        assert swarm.root is not None, "a swarm has a root"
        if not (requested.certificate or requested.key or spec.force_rotate != swarm.spec.force_rotate):
            if spec.external_cas != swarm.spec.external_cas:
                await self._check_can_sign(
                    swarm.next_root or swarm.root, spec, "next" if swarm.next_root else "current"
                )
            return None
        try:
            new = certificates.root_of(requested.certificate, requested.key, utc(self._store.clock.now_ns()))
        except InvalidCertificateError as error:
            raise refused("InvalidArgument", str(error)) from error
        key = self.cipher.encrypt(new.key) if new.key else None
        root = RootCertificate(trust=new.trust, key=key, cross=await self._cross_sign(swarm.root, new))
        await self._check_can_sign(root, spec, "desired")
        return root

    async def _cross_sign(self, old: RootCertificate, new: Root) -> str:
        if old.trust == new.trust:
            return ""
        if old.key is not None:
            return certificates.cross_signed(Root(old.trust, self.cipher.decrypt(old.key)), new.trust)
        if not new.key:
            raise refused(
                "InvalidArgument", "rotating from one external CA to a different external CA is not supported"
            )
        return await self._external_signer(old, self._replica.swarm.spec).cross_sign(new)

    async def _check_can_sign(self, root: RootCertificate, spec: SwarmSpec, adjective: str) -> None:
        """Let the external CA of a root without a key sign for this manager, as a trial. Raises Rejected."""
        if root.key is None:
            request = certificates.request_of(self._identity.keys.node)
            try:
                await self._sign(root, spec, self._replica.membership.node_id, self._replica.log.id, request)
            except DriverError as error:
                raise refused("InvalidArgument", f"{NEEDS_CA.format(adjective)}: {error.message}") from error

    # -- tokens and keys -----------------------------------------------------------------------------------------------

    def new_token(self, root: RootCertificate | None) -> EncryptedValue:
        assert root is not None, "a swarm has a root"
        secret = self._store.entropy.token(certificates.SECRET_BYTES)
        return self.cipher.encrypt(certificates.join_token(root.trust.certificate, secret).encode())

    def new_unlock_key(self) -> EncryptedValue:
        return self.cipher.encrypt(self._store.entropy.token(KEY_BYTES))

    @property
    def unlock_key(self) -> bytes:
        """The key with which managers lock their key files, or b"" without autolock."""
        encrypted = self._replica.swarm.unlock_key
        return self.cipher.decrypt(encrypted) if encrypted is not None else b""

    def manager_keys(self, peer: int) -> ManagerKeys | None:
        """Return what a node needs to be the manager with this Raft id, or None for a worker (0)."""
        return ManagerKeys(PeerID(peer), self._identity.keys.values, self.unlock_key) if peer else None
