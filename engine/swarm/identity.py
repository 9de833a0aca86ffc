"""This node's identity in its swarm: its key, its certificate, and the roots that it trusts.

They are in the key file, which is replaced as a whole, and is encrypted with the unlock key if managers are locked.
"""

import datetime
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.values.swarm.cluster import NodeID, Role, SwarmID, SwarmSpec, TrustRoot
from engine.drivers.interfaces.peers import Credentials, PeerGone, PeerNetwork
from engine.eventlog.cluster_keys import KEY_BYTES, KeyFile, NodeKeys, ValueCipher
from engine.eventlog.store import StateStore
from engine.lib.concurrency.waiting import Notifier
from engine.lib.entropy import Entropy
from engine.lib.errors import DriverError, Reason, Rejected
from engine.planning.swarm.membership import PORT, InitSwarm, split_address
from engine.raft.peers import certificates
from engine.raft.peers.secure import SecureStream, dial

EXPIRED = "Swarm certificates have expired. To replace them, leave the swarm and join again."
RENEWAL_PAUSE = datetime.timedelta(minutes=5)
RENEW_AT = 0.5
"""The share of a certificate's lifetime after which it is renewed."""


def utc(time_ns: int) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(time_ns / 1e9, datetime.UTC)


class NodeIdentity:
    """This node's keys, kept equal to its key file.

    Attributes:
        unlock_key: The key with which the file is locked, or b"".
        peer: This node's Raft id, or 0 for a worker.
        cipher: Encrypts the values of the swarm's log. None on a worker.
        changed: Notified when the certificate or the roots have changed.
    """

    def __init__(
        self,
        store: StateStore,
        peers: PeerNetwork,
        file: KeyFile,
        keys: NodeKeys,
        unlock_key: bytes = b"",
        *,
        peer: int,
    ) -> None:
        self._store = store
        self._peers = peers
        self._file = file
        self._lock = trio.Lock()
        self.peer = peer
        self._renewed_at: datetime.datetime | None = None
        self._trust: TrustRoot | None = None
        self._next_key = b""
        self.keys = keys
        self.unlock_key = unlock_key
        self.cipher = ValueCipher(keys.values, store.entropy) if keys.values else None
        self.changed = Notifier()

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
    def needs_renewal(self) -> bool:
        """Whether the certificate is old or not yet valid, has another root than the signing one, or another role."""
        identity = certificates.identity_of(self.keys.certificate)
        now = utc(self._store.clock.now_ns())
        issued = identity.not_before + certificates.BACKDATED
        is_old = now > issued + (identity.not_after - issued) * RENEW_AT
        # A clock that was ahead has dated it, and other nodes would refuse it until then.
        is_early = now < identity.not_before
        # By a wrong clock, even a new certificate is old or early.
        has_paused = abs(now - (self._renewed_at or issued)) > RENEWAL_PAUSE
        is_due = (is_old or is_early) and has_paused
        return is_due or identity.peer != self.peer or self.trust.certificate != self.keys.roots[0]

    def renewal_request(self) -> bytes:
        """Return a signing request for a new key, the same until its certificate arrives.

        A manager shows its certificate to everybody, so a stolen key that was used again would outlast each rotation of
        the root.
        """
        if self._next_key in (b"", self.keys.node):
            self._next_key = certificates.new_key()
        return certificates.request_of(self._next_key)

    def check_expiry(self) -> None:
        """Raise DriverError with Docker's message if the certificate has expired: a worker cannot renew it then."""
        if utc(self._store.clock.now_ns()) > certificates.identity_of(self.keys.certificate).not_after:
            raise DriverError("use the node's certificate", EXPIRED)

    @property
    def credentials(self) -> Credentials:
        return Credentials(self.keys.roots, self.keys.node, self.keys.certificate)

    async def dial(self, address: str, node_id: str = "") -> SecureStream:
        """Connect as this node to the manager at `host:port`. See `engine.raft.peers.secure.dial`. Raises PeerGone."""
        connection = await dial(self._peers, split_address(address, PORT), self.credentials, node_id)
        if not node_id and connection.identity is not None and connection.identity.peer in self.keys.retired:
            await connection.frames.aclose()
            raise PeerGone(f"{address} is no longer a manager")
        return connection

    async def update(self, roots: tuple[str, ...], certificate: bytes = b"", retired: tuple[int, ...] = ()) -> None:
        """Store what the leader has sent.

        Args:
            roots: The certificates to trust, the signing one first.
            certificate: The reply to `renewal_request`. Anything else, such as b"", keeps the current one. So does a
                reply that is not valid now, because the leader's clock is wrong.
            retired: The Raft ids of former managers. Empty keeps the stored ones.

        Raises:
            DriverError: The file cannot be written.
        """
        async with self._lock:
            keys = replace(self.keys, roots=roots, retired=retired or self.keys.retired)
            if certificate and certificates.is_for_key(certificate, self._next_key) and self.is_timely(certificate):
                keys = replace(keys, node=self._next_key, certificate=certificate, tunnel=b"")
            await self._write(keys, self.unlock_key)
        if certificate:
            self._renewed_at = utc(self._store.clock.now_ns())

    def is_timely(self, certificate: bytes) -> bool:
        """Whether a certificate has begun and has not expired, by this node's clock."""
        identity = certificates.identity_of(certificate)
        return identity.not_before <= utc(self._store.clock.now_ns()) <= identity.not_after

    async def lock_with(self, unlock_key: bytes) -> None:
        """Encrypt the file with a key; b"" leaves it unlocked. Raises DriverError."""
        async with self._lock:
            await self._write(self.keys, unlock_key)

    async def store_value_key(self, values: bytes, unlock_key: bytes = b"") -> None:
        """Store the key of encrypted values for a new role; b"" for a worker. Raises DriverError."""
        async with self._lock:
            await self._write(replace(self.keys, values=values), unlock_key)

    async def _write(self, keys: NodeKeys, unlock_key: bytes) -> None:
        # The keys are on disk when it returns. If it raises, nothing has changed.
        if (keys, unlock_key) == (self.keys, self.unlock_key):
            return
        await trio.to_thread.run_sync(partial(self._file.write, keys, unlock_key))
        is_renewed = (keys.certificate, keys.roots) != (self.keys.certificate, self.keys.roots)
        self.keys = keys
        self.unlock_key = unlock_key
        self._trust = None
        if is_renewed:
            self.changed.notify()


def requested_root(request: InitSwarm, now_ns: int) -> certificates.Root:
    """Return the root that the user has brought to `swarm init`, or a new one. Raises Rejected."""
    try:
        return certificates.root_of(request.signing_root.certificate, request.signing_root.key, utc(now_ns))
    except certificates.InvalidCertificateError as error:
        raise Rejected(Reason.INVALID, str(error)) from error


def first_keys(
    entropy: Entropy, root: certificates.Root, node_id: NodeID, cluster_id: SwarmID, now: datetime.datetime
) -> NodeKeys:
    """Return the keys of the first manager of a new swarm.

    Its certificate names no Raft member, so it is replaced at once, by one with the lifetime in the swarm's settings.
    """
    key = certificates.new_key()
    certificate = certificates.sign(
        root,
        certificates.request_of(key),
        node_id=node_id,
        role=Role.MANAGER,
        cluster_id=cluster_id,
        now=now,
        expiry_s=SwarmSpec().certificate_expiry_ns / 1e9,
    )
    return NodeKeys(values=entropy.token(KEY_BYTES), node=key, certificate=certificate, roots=(root.trust.certificate,))
