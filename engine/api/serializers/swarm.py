"""A swarm in Docker's format, and the bodies of `/swarm/...`.

Source: Engine API `Swarm`, `SwarmSpec`, `SwarmInfo`; moby daemon/cluster/convert/swarm.go.
"""

import base64
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from engine.aggregates.swarm.cluster import SwarmState
from engine.aggregates.swarm.membership import AddressRequest
from engine.aggregates.swarm.node import NodeState
from engine.aggregates.values.swarm.cluster import Availability, ExternalCA, SwarmSpec, TrustRoot
from engine.api.serializers.times import rfc3339_nano
from engine.lib.errors import Reason, Rejected
from engine.lib.printable import printable_lines
from engine.planning.swarm.membership import InitSwarm, JoinSwarm, LocalState, SigningRoot, SwarmStatus, ca_address

CLUSTER_NAME = "default"
TWO_MANAGERS = """WARNING: Running Swarm in a two-manager configuration. This configuration provides
         no fault tolerance, and poses a high risk to lose control over the cluster.
         Refer to https://docs.docker.com/engine/swarm/admin_guide/ to configure the
         Swarm for fault-tolerance."""


class Orchestration(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    task_history_retention_limit: int | None = None


class Raft(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    snapshot_interval: int = 0
    keep_old_snapshots: int | None = None
    log_entries_for_slow_followers: int = 0
    election_tick: int = 0
    heartbeat_tick: int = 0


class Dispatcher(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    heartbeat_period: int = 0


class ExternalCABody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """An entry of `CAConfig.ExternalCAs`."""

    protocol: str = ""
    url: str = msgspec.field(default="", name="URL")
    options: Mapping[str, str] | None = None
    certificate: str | None = msgspec.field(default=None, name="CACert")

    def checked(self) -> ExternalCA:
        """Return the authority. Raises Rejected for an unknown protocol or an invalid URL."""
        if self.protocol.lower() != "cfssl":
            raise Rejected(Reason.INVALID, f'invalid protocol: "{self.protocol}"')
        ca_address(self.url)
        return ExternalCA(url=self.url, certificate=self.certificate or "", options=dict(self.options or {}))


class CAConfig(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    node_cert_expiry: int = 0
    external_certificate_authorities: Sequence[ExternalCABody] | None = msgspec.field(default=None, name="ExternalCAs")
    signing_certificate: str = msgspec.field(default="", name="SigningCACert")
    signing_key: str = msgspec.field(default="", name="SigningCAKey")
    force_rotate: int = 0


class Encryption(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    auto_lock_managers: bool = False


class SpecBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """`SwarmSpec`. The default log driver of tasks is ignored, as in dockerd."""

    name: str = ""
    labels: Mapping[str, str] | None = None
    orchestration: Orchestration = Orchestration()
    raft: Raft = Raft()
    dispatcher: Dispatcher = Dispatcher()
    ca_config: CAConfig = msgspec.field(default=CAConfig(), name="CAConfig")
    encryption_config: Encryption = Encryption()

    @property
    def signing_root(self) -> SigningRoot:
        return SigningRoot(certificate=self.ca_config.signing_certificate, key=self.ca_config.signing_key)


class InitBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The body of `POST /swarm/init`."""

    listen_addr: str = ""
    advertise_addr: str = ""
    data_path_addr: str = ""
    data_path_port: int = 0
    force_new_cluster: bool = False
    spec: SpecBody = SpecBody()
    auto_lock_managers: bool = False
    availability: str = ""
    default_addr_pool: Sequence[str] | None = None
    subnet_size: int = 0


class JoinBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The body of `POST /swarm/join`."""

    listen_addr: str = ""
    advertise_addr: str = ""
    data_path_addr: str = ""
    remote_addrs: Sequence[str] | None = None
    join_token: str = ""
    availability: str = ""


class UnlockBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The body of `POST /swarm/unlock`."""

    unlock_key: str = ""


DEFAULT_SPEC = SwarmSpec()
ZERO_SPEC = SwarmSpec(
    task_history_limit=0,
    snapshot_interval=0,
    slow_follower_entries=0,
    heartbeat_tick=0,
    election_tick=0,
    heartbeat_period_ns=0,
    certificate_expiry_ns=0,
)


def cluster_spec(body: SpecBody, base: SwarmSpec) -> SwarmSpec:
    """Convert a `SwarmSpec`.

    Args:
        body: What the client sent.
        base: The values of omitted fields: DEFAULT_SPEC at init; ZERO_SPEC at an update, which sends the whole spec.

    Raises:
        Rejected: The name is not "default", or an external CA is invalid.
    """
    if body.name not in ("", CLUSTER_NAME):
        raise Rejected(Reason.INVALID, 'swarm spec must be named "default"')
    history = body.orchestration.task_history_retention_limit
    old_snapshots = body.raft.keep_old_snapshots
    return SwarmSpec(
        labels=dict(body.labels or {}),
        task_history_limit=base.task_history_limit if history is None else history,
        snapshot_interval=body.raft.snapshot_interval or base.snapshot_interval,
        keep_old_snapshots=old_snapshots or 0,
        slow_follower_entries=body.raft.log_entries_for_slow_followers or base.slow_follower_entries,
        heartbeat_tick=body.raft.heartbeat_tick or base.heartbeat_tick,
        election_tick=body.raft.election_tick or base.election_tick,
        heartbeat_period_ns=body.dispatcher.heartbeat_period or base.heartbeat_period_ns,
        certificate_expiry_ns=body.ca_config.node_cert_expiry or base.certificate_expiry_ns,
        external_cas=tuple(authority.checked() for authority in body.ca_config.external_certificate_authorities or ()),
        force_rotate=body.ca_config.force_rotate,
        autolock=body.encryption_config.auto_lock_managers,
    )


def merged_spec(body: InitBody, base: SwarmSpec) -> SwarmSpec:
    """Return `base` with the settings that the body names (moby: MergeSwarmSpecToGRPC). Raises Rejected."""
    spec = cluster_spec(body.spec, base)
    return msgspec.structs.replace(
        spec,
        labels=spec.labels or base.labels,
        keep_old_snapshots=spec.keep_old_snapshots or base.keep_old_snapshots,
        external_cas=spec.external_cas or base.external_cas,
        force_rotate=spec.force_rotate or base.force_rotate,
        autolock=spec.autolock or body.auto_lock_managers or base.autolock,
    )


def init_request(body: InitBody) -> InitSwarm:
    """Convert the request's body. Raises Rejected."""
    if not body.listen_addr:
        raise Rejected(Reason.INVALID, 'invalid ListenAddr "": invalid empty address')
    return InitSwarm(
        addresses=AddressRequest(listen=body.listen_addr, advertise=body.advertise_addr, data_path=body.data_path_addr),
        spec=merged_spec(body, DEFAULT_SPEC),
        signing_root=body.spec.signing_root,
        availability=availability(body.availability),
        pools=tuple(body.default_addr_pool or ()),
        subnet_size=body.subnet_size,
        data_path_port=body.data_path_port,
        force_new_cluster=body.force_new_cluster,
    )


def join_request(body: JoinBody) -> JoinSwarm:
    """Convert the request's body. Raises Rejected."""
    if not body.listen_addr:
        raise Rejected(Reason.INVALID, 'invalid ListenAddr "": invalid empty address')
    if not body.remote_addrs:
        raise Rejected(Reason.INVALID, "at least 1 RemoteAddr is required to join")
    return JoinSwarm(
        addresses=AddressRequest(listen=body.listen_addr, advertise=body.advertise_addr, data_path=body.data_path_addr),
        managers=tuple(body.remote_addrs),
        token=body.join_token,
        availability=availability(body.availability),
    )


def availability(text: str) -> Availability:
    """Parse an availability. Raises Rejected."""
    if not text:
        return Availability.ACTIVE
    try:
        return Availability(text.lower())
    except ValueError as error:
        raise Rejected(Reason.INVALID, f'invalid Availability: "{text}"') from error


def cluster(state: SwarmState) -> dict[str, Any]:
    """`ClusterInfo`, which does not include the join tokens."""
    signing_root = state.signing_root
    assert signing_root is not None, "the cluster is created"
    return {
        "ID": state.id,
        **meta(state.version, state.created_at, state.updated_at),
        "Spec": _spec(state.spec),
        "TLSInfo": tls(signing_root.trust, state),
        "RootRotationInProgress": state.next_root is not None,
        "DefaultAddrPool": list(state.pools),
        "SubnetSize": state.subnet_size,
        "DataPathPort": state.data_path_port,
    }


def tls(trust: TrustRoot, state: SwarmState) -> dict[str, str]:
    """Return `TLSInfo` for an issuer. As in Docker, the next root becomes `TrustRoot` only when its rotation ends."""
    root = state.root.trust if state.root and state.next_root and trust == state.next_root.trust else trust
    return {
        "TrustRoot": root.certificate,
        "CertIssuerSubject": base64.b64encode(trust.subject).decode(),
        "CertIssuerPublicKey": base64.b64encode(trust.public_key).decode(),
    }


def meta(version: int, created_at: int, updated_at: int) -> dict[str, Any]:
    return {
        "Version": {"Index": version},
        "CreatedAt": rfc3339_nano(created_at),
        "UpdatedAt": rfc3339_nano(updated_at),
    }


def _spec(spec: SwarmSpec) -> dict[str, Any]:
    signers = [
        ExternalCABody(
            protocol="cfssl", url=authority.url, options=authority.options, certificate=authority.certificate
        )
        for authority in spec.external_cas
    ]
    external = {"ExternalCAs": msgspec.to_builtins(signers)} if signers else {}
    return {
        "Name": CLUSTER_NAME,
        "Labels": dict(spec.labels),
        "Orchestration": {"TaskHistoryRetentionLimit": spec.task_history_limit},
        "Raft": {
            "SnapshotInterval": spec.snapshot_interval,
            "KeepOldSnapshots": spec.keep_old_snapshots,
            "LogEntriesForSlowFollowers": spec.slow_follower_entries,
            "ElectionTick": spec.election_tick,
            "HeartbeatTick": spec.heartbeat_tick,
        },
        "Dispatcher": {"HeartbeatPeriod": spec.heartbeat_period_ns},
        "CAConfig": {"NodeCertExpiry": spec.certificate_expiry_ns, "ForceRotate": spec.force_rotate, **external},
        "TaskDefaults": {},
        "EncryptionConfig": {"AutoLockManagers": spec.autolock},
    }


def local_info(status: SwarmStatus, state: SwarmState | None, nodes: Sequence[NodeState]) -> dict[str, Any]:
    """Return `Info.Swarm`. Only a manager has the swarm's state and its nodes."""
    ids = {node.manager_address: str(node.id) for node in nodes if node.peer} or status.manager_ids
    document: dict[str, Any] = {
        "NodeID": status.node_id,
        "NodeAddr": status.address,
        "LocalNodeState": status.state.value,
        "ControlAvailable": status.manages,
        "Error": printable_lines(status.error),
        "RemoteManagers": [
            {"NodeID": ids.get(address, ""), "Addr": address} for address in sorted(ids) or status.managers
        ]
        or None,
    }
    if state is None:
        return document
    managers = sum(1 for node in nodes if node.peer)
    document |= {"Nodes": len(nodes), "Managers": managers, "Cluster": cluster(state)}
    if managers == 2:
        document["Warnings"] = [TWO_MANAGERS]
    return document


def ping_header(status: SwarmStatus) -> str:
    """`inactive`, `active/manager`, `locked` ..."""
    if status.state is not LocalState.ACTIVE:
        return str(status.state.value)
    return "active/manager" if status.is_manager else "active/worker"
