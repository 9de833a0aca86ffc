"""This node's identity in its cluster: its key, its certificate, and the root that it trusts.

Owns: the key file, which is replaced as a whole, and encrypted with the unlock key if managers are locked. Does not
know: messages, and how a certificate reaches a worker.
"""

from __future__ import annotations

import datetime
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.values.swarm.cluster import ClusterID, ClusterSpec, NodeID, Role, TrustRoot
from engine.drivers.interfaces.peers import Credentials
from engine.entropy import Entropy
from engine.errors import DriverError
from engine.eventlog.cluster_keys import KEY_BYTES, KeyFile, NodeKeys, ValueCipher
from engine.operations.context import EngineContext
from engine.peers import certificates
from engine.peers.frames import PeerGone
from engine.peers.secure import SecureStream, dial
from engine.planning.swarm.membership import PORT, split_address

EXPIRED = "Swarm certificates have expired. To replace them, leave the swarm and join again."
RENEWAL_PAUSE = datetime.timedelta(minutes=5)
RENEW_AT = 0.5
"""The share of a certificate's lifetime after which it is renewed."""


def utc(time_ns: int) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(time_ns / 1e9, datetime.UTC)


class NodeIdentity:
    """unlock_key: what the file is locked with; b"" while it is not. peer: this node's Raft member, 0 for a
    worker."""

    def __init__(
        self, context: EngineContext, file: KeyFile, keys: NodeKeys, unlock_key: bytes = b"", *, peer: int
    ) -> None:
        self._context = context
        self._file = file
        self._lock = trio.Lock()
        self.peer = peer
        self._renewed_at: datetime.datetime | None = None
        self._trust: TrustRoot | None = None
        self._next_key = b""
        self.keys = keys
        self.unlock_key = unlock_key
        self.sealer = ValueCipher(keys.values, context.entropy) if keys.values else None
        self.changed = trio.Event()
        """Set and replaced when the certificate or the signing root has changed."""

    @property
    def node_id(self) -> NodeID:
        """The node to which the certificate belongs."""
        return certificates.identity_of(self.keys.certificate).node_id

    @property
    def validity(self) -> tuple[int, int]:
        """The start and the end of the certificate, in ns."""
        identity = certificates.identity_of(self.keys.certificate)
        return int(identity.not_before.timestamp()) * 10**9, int(identity.not_after.timestamp()) * 10**9

    @property
    def trust(self) -> TrustRoot:
        """The root that has signed this node's certificate."""
        self._trust = self._trust or certificates.signer_of(self.keys.certificate, self.keys.roots) or TrustRoot()
        return self._trust

    @property
    def is_due(self) -> bool:
        """Whether the certificate is to be renewed: for its age, because another root signs now, or because this node
        has got another role."""
        own = certificates.identity_of(self.keys.certificate)
        now = utc(self._context.clock.now_ns())
        issued = own.not_before + certificates.BACKDATED
        # By a clock that is ahead, even a new certificate is old.
        aged = now > max(issued + (own.not_after - issued) * RENEW_AT, (self._renewed_at or issued) + RENEWAL_PAUSE)
        return aged or own.peer != self.peer or self.trust.certificate != self.keys.roots[0]

    def renewal_request(self) -> bytes:
        """Return a request for a new key, the same until its certificate comes. A manager shows its certificate to
        everybody, so a stolen key that was used again would outlast each rotation of the root."""
        if self._next_key in (b"", self.keys.node):
            self._next_key = certificates.new_key()
        return certificates.request_of(self._next_key)

    def check_expiry(self) -> None:
        """Of a worker, which cannot renew an expired certificate. Raises DriverError in Docker's words."""
        if utc(self._context.clock.now_ns()) > certificates.identity_of(self.keys.certificate).not_after:
            raise DriverError("use the node's certificate", EXPIRED)

    @property
    def credentials(self) -> Credentials:
        return Credentials(self.keys.roots, self.keys.node, self.keys.certificate)

    async def dial(self, address: str, node_id: str = "") -> SecureStream:
        """Connect as this node to the manager at `host:port`. See `engine.peers.secure.dial`. Raises PeerGone."""
        connection = await dial(self._context.drivers.peers, split_address(address, PORT), self.credentials, node_id)
        if not node_id and connection.identity is not None and connection.identity.peer in self.keys.retired:
            await connection.frames.aclose()
            raise PeerGone(f"{address} is no longer a manager")
        return connection

    async def take(self, roots: tuple[str, ...], certificate: bytes = b"", retired: tuple[int, ...] = ()) -> None:
        """Apply the leader's orders. certificate: the reply to `renewal_request`; anything else, such as b"", keeps
        the current one. Raises DriverError."""
        async with self._lock:
            keys = replace(self.keys, roots=roots, retired=retired or self.keys.retired)
            if certificate and certificates.is_for_key(certificate, self._next_key):
                keys = replace(keys, node=self._next_key, certificate=certificate, tunnel=b"")
            await self._write(keys, self.unlock_key)
        if certificate:
            self._renewed_at = utc(self._context.clock.now_ns())

    async def lock_with(self, unlock_key: bytes) -> None:
        """unlock_key: b"" leaves the file unlocked. Raises DriverError."""
        async with self._lock:
            await self._write(self.keys, unlock_key)

    async def hold(self, values: bytes, unlock_key: bytes = b"") -> None:
        """Store the key of encrypted values for a new role; b"" for a worker. Raises DriverError."""
        async with self._lock:
            await self._write(replace(self.keys, values=values), unlock_key)

    async def _write(self, keys: NodeKeys, unlock_key: bytes) -> None:
        """The keys are on disk when it returns. If it raises, nothing has changed."""
        if (keys, unlock_key) == (self.keys, self.unlock_key):
            return
        await trio.to_thread.run_sync(partial(self._file.write, keys, unlock_key))
        renewed = (keys.certificate, keys.roots) != (self.keys.certificate, self.keys.roots)
        self.keys, self.unlock_key, self._trust = keys, unlock_key, None
        if renewed:
            self.changed.set()
            self.changed = trio.Event()


def first_keys(
    entropy: Entropy, root: certificates.Root, node_id: NodeID, cluster_id: ClusterID, now: datetime.datetime
) -> NodeKeys:
    """Return the keys of the first manager of a new cluster. Its certificate names no Raft member, so it is replaced at
    once, by one with the lifetime in the cluster's settings."""
    key = certificates.new_key()
    certificate = certificates.sign(
        root,
        certificates.request_of(key),
        node_id=node_id,
        role=Role.MANAGER,
        cluster_id=cluster_id,
        now=now,
        expiry_s=ClusterSpec().certificate_expiry_ns / 1e9,
    )
    return NodeKeys(values=entropy.token(KEY_BYTES), node=key, certificate=certificate, roots=(root.trust.certificate,))
