"""Values of swarms: the specs of swarms and nodes, root certificates, and descriptions of nodes.

Source of fields and defaults: Engine API `SwarmSpec`, `NodeSpec`, `NodeDescription`; swarmkit manager/manager.go.
"""

import enum
import zlib
from collections.abc import Mapping
from typing import NewType

import msgspec

from engine.aggregates.values.encrypted import EncryptedValue
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp

SwarmID = NewType("SwarmID", str)
NodeID = NewType("NodeID", str)
SecretID = NewType("SecretID", str)
ConfigID = NewType("ConfigID", str)
"""25 digits in base 36, like all identifiers of a cluster."""

PROTOCOL = 3
"""The newest version of a swarm that this engine knows.

Raise it with each release that adds an event, a message or a meaning which older nodes would get wrong
(docs/internals/design/cluster.md, "The swarm's version").
"""
ENCRYPTS_ARGUMENTS_SINCE = 3
"""An older manager would start a service's tasks with the placeholders."""
BINDS_VOLUMES_SINCE = 3
CHANGES_FILES_SINCE = 3
HAS_DEVICES_SINCE = 3
FORWARDS_EXECS_SINCE = 3
REPEATS_CHANGES_SINCE = 3
"""An older leader would decide a repeated change again."""
OLDEST_PROTOCOL = 2
"""The oldest version that this engine works with. An older swarm is raised to it, and an older node is refused."""
ELECTION_TICK_MAX = 600
ID_LENGTH = 25
ID_BYTES = 16
_DIGITS = "0123456789abcdefghijklmnopqrstuvwxyz"
INT64_MAX = 2**63 - 1
"""The largest number that Docker's clients can parse. A larger one from a node would break every list."""
SECOND_NS = 1_000_000_000
HOUR_NS = 3600 * SECOND_NS
CERTIFICATE_EXPIRY_MIN_NS = HOUR_NS
DEFAULT_POOLS = ("10.0.0.0/8",)
DEFAULT_SUBNET_SIZE = 24
DEFAULT_DATA_PATH_PORT = 4789

_NAME = regexp.compile(r"[a-zA-Z0-9]+(?:[a-zA-Z0-9-_.]*[a-zA-Z0-9])?")
_NAME_LENGTH_MAX = 64

_REASONS = {
    "InvalidArgument": Reason.INVALID,
    "FailedPrecondition": Reason.INVALID,
    "NotFound": Reason.NOT_FOUND,
    "AlreadyExists": Reason.CONFLICT,
    "Unimplemented": Reason.NOT_IMPLEMENTED,
    "Unavailable": Reason.UNAVAILABLE,
    "Unknown": Reason.SYSTEM,
}


def base36(data: bytes, length: int) -> str:
    """Format bytes as a big-endian number in base 36, padded with leading zeros to `length` digits."""
    number = int.from_bytes(data, "big")
    digits = ""
    while number:
        number, digit = divmod(number, 36)
        digits = _DIGITS[digit] + digits
    return digits.rjust(length, "0")


def new_id(random: bytes) -> str:
    """Return an identifier for an object of a swarm, from `ID_BYTES` random bytes."""
    return base36(random, ID_LENGTH)


def refused(code: str, message: str) -> Rejected:
    """Return the error for a refused swarm request, worded like dockerd's: `rpc error: code = NotFound desc = ...`.

    `code` is the name of a gRPC status code. The wording matters, because clients compare the whole text. For example,
    docker-py does so for `update out of sequence`.
    """
    return Rejected(_REASONS.get(code, Reason.SYSTEM), f"rpc error: code = {code} desc = {message}")


NODE_LABEL = "com.docker.swarm.node.id"
SERVICE_NAME_LABEL = "com.docker.swarm.service.name"
STACK_LABEL = "com.docker.stack.namespace"
TASK_NAME_LABEL = "com.docker.swarm.task.name"
TASK_LABEL = "com.docker.swarm.task.id"
"""The label that has the task's id on a task's container."""
OUT_OF_SEQUENCE = "update out of sequence"
LABELS_ONLY = "only updates to Labels are allowed"


def check_version(current: int, requested: int) -> None:
    """Raise Rejected if a client tries to update a swarm object that has changed since the client read it.

    `requested` is the version that the client read, and `current` is the object's version now.
    """
    if current != requested:
        raise refused("Unknown", OUT_OF_SEQUENCE)


def check_name(name: str) -> None:
    """Check the name of a secret or config. Raises Rejected."""
    if not name:
        raise refused("InvalidArgument", "name must be provided")
    if len(name) > _NAME_LENGTH_MAX or not _NAME.fullmatch(name):
        raise refused(
            "InvalidArgument",
            "invalid name, only 64 [a-zA-Z0-9-_.] characters allowed, and the start and end character must be"
            " [a-zA-Z0-9]",
        )


class Role(enum.Enum):
    WORKER = "worker"
    MANAGER = "manager"


class Availability(enum.Enum):
    ACTIVE = "active"
    PAUSE = "pause"
    DRAIN = "drain"


class ExternalCA(msgspec.Struct, frozen=True, kw_only=True):
    """An external certificate authority, which signs the nodes' certificates on behalf of the swarm's managers.

    It is a server with the API of CFSSL.

    Attributes:
        certificate: The server's root certificate, as PEM; "" for the swarm's current one.
    """

    url: str
    certificate: str = ""
    options: Mapping[str, str] = {}


class SwarmSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a swarm. The defaults are those of a new swarm.

    Of the Raft settings, only those under Attributes have an effect. The others are only stored and shown by inspect.
    The engine moves old events of the swarm's log into archived segments, and always keeps all of these.

    Attributes:
        snapshot_interval: The number of events in one archived segment.
        slow_follower_entries: How many of the newest entries are not archived.
        election_tick: The seconds for which a leader may be silent before it is replaced.
    """

    labels: Mapping[str, str] = {}
    task_history_limit: int = 5
    snapshot_interval: int = 10_000
    keep_old_snapshots: int = 0
    slow_follower_entries: int = 500
    heartbeat_tick: int = 1
    election_tick: int = 10
    heartbeat_period_ns: int = 5 * SECOND_NS
    certificate_expiry_ns: int = 90 * 24 * HOUR_NS
    force_rotate: int = 0
    autolock: bool = False
    external_cas: tuple[ExternalCA, ...] = ()

    def check(self) -> None:
        """Raise Rejected if a setting is out of range. A value of 0 is always accepted."""
        if self.certificate_expiry_ns and self.certificate_expiry_ns < CERTIFICATE_EXPIRY_MIN_NS:
            raise refused("InvalidArgument", "minimum certificate expiry time is: 1h0m0s")
        if self.heartbeat_period_ns < 0:
            raise refused("InvalidArgument", "heartbeat time period cannot be a negative duration")
        if min(self.snapshot_interval, self.keep_old_snapshots, self.slow_follower_entries, self.force_rotate) < 0:
            raise refused("InvalidArgument", "the snapshot settings and ForceRotate cannot be negative")
        if not 0 <= self.election_tick <= ELECTION_TICK_MAX:
            raise refused(
                "InvalidArgument", f"ElectionTick must be at most {ELECTION_TICK_MAX} seconds, and not negative"
            )


class ForkPoint(msgspec.Struct, frozen=True, kw_only=True):
    """The position in a swarm's event log at which `docker swarm init --force-new-cluster` was run.

    That command makes one surviving manager the only manager. Events after this position belong to the new cluster.

    Attributes:
        seal: The value of the log's hash chain at `position`, in hexadecimal. `position` is the last event from before
            the command.
        uncertain_from: The position of the first event that was kept although Raft was not known to have committed it;
            `position` + 1 if there is none.
    """

    position: int = 0
    seal: str = ""
    uncertain_from: int = 0


class TrustRoot(msgspec.Struct, frozen=True, kw_only=True):
    """The public part of a swarm's root CA certificate, which the nodes trust.

    `certificate` is in PEM. `subject` and `public_key` are in DER.
    """

    certificate: str = ""
    subject: bytes = b""
    public_key: bytes = b""


class RootCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """The root certificate, which signs the nodes' certificates.

    Attributes:
        key: The root's private key, as encrypted PEM.
        cross: This root certificate, cross-signed by the previous root, as PEM. Nodes that do not trust the new root
            yet need it.
    """

    trust: TrustRoot
    key: EncryptedValue | None
    """The root's private key; None if only an external CA has it."""
    cross: str = ""


class Driver(msgspec.Struct, frozen=True, kw_only=True):
    """The name and the options of a driver for a swarm's secret or config.

    A templating driver renders the content as a template. A secret driver supplies the secret's value.
    """

    name: str
    options: Mapping[str, str] = {}


class NodeSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a node that users can change with `docker node update`."""

    role: Role
    availability: Availability = Availability.ACTIVE
    name: str = ""
    labels: Mapping[str, str] = {}


class CsiNode(msgspec.Struct, frozen=True, kw_only=True):
    """What a CSI storage plugin reports about the swarm node on which it runs.

    Attributes:
        node_id: The id by which the plugin knows the node.
        volumes_max: The largest number of the plugin's volumes that the node can use at once; 0 for no limit.
    """

    plugin: str
    node_id: str
    volumes_max: int = 0
    topology: Mapping[str, str] = {}


class NodeDescription(msgspec.Struct, frozen=True, kw_only=True):
    """A node's description of itself.

    Attributes:
        plugins: The node's plugins, each as (type, name).
        trust: The root certificate that has signed the node's certificate.
        data_address: The IP address for the traffic of containers.
        generic_resources: The node's user-defined resources, as amounts by kind. A resource with an individual name has
            a key such as `GPU=name`, and the amount 1.
    """

    hostname: str = ""
    architecture: str = ""
    os: str = "linux"
    nano_cpus: int = 0
    memory_bytes: int = 0
    engine_version: str = ""
    engine_labels: Mapping[str, str] = {}
    plugins: tuple[tuple[str, str], ...] = ()
    trust: TrustRoot = TrustRoot()
    data_address: str = ""
    tunnel_key: bytes = b""
    """The public key for encrypted networks; b"" if the node's kernel has no WireGuard."""
    generic_resources: Mapping[str, int] = {}
    csi: tuple[CsiNode, ...] = ()
    other_addresses: tuple[str, ...] = ()
    """The host's addresses besides data_address. The routing mesh treats clients that are nodes differently."""
    protocol: int = 1
    """The `PROTOCOL` of the node's engine."""
    engine_id: str = ""
    volumes: tuple[int, ...] = ()
    """The `volume_mark` of each named volume that the node had when it joined or its engine started."""
    devices: tuple[str, ...] = ()
    """The node's devices, among those that services ask for."""


def volume_mark(name: str) -> int:
    """Return a checksum of a volume's name, of which hundreds fit into a heartbeat."""
    return zlib.crc32(name.encode())
