"""A cluster's settings, its nodes, secrets and configs, and a node's own membership."""

from typing import Any

import pytest
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider
from engine.aggregates.swarm import cluster, config, membership, node, secret
from engine.aggregates.swarm.cluster import (
    AddManager,
    ClusterManagerDropped,
    ClusterRootRotated,
    ClusterRootRotationBegan,
    ClusterTokensRotated,
    ClusterUnlockKeyChanged,
    ClusterUpdated,
    CreateCluster,
    DropManager,
    EndRootRotation,
    UpdateCluster,
)
from engine.aggregates.swarm.membership import (
    LeaveSwarm,
    NodeAddresses,
    ReportJoined,
    ReportRole,
    ReportSwarmChange,
)
from engine.aggregates.swarm.node import (
    AdmitNode,
    NodeState,
    RemoveNode,
    ReportManager,
    ReportNodeDown,
    ReportNodeReady,
    UpdateNode,
)
from engine.aggregates.system.names import NameKind, ReserveName
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import (
    Availability,
    NodeDescription,
    NodeSpec,
    Role,
    RootCertificate,
    SwarmSpec,
    TrustRoot,
    new_id,
)
from engine.lib.errors import Reason
from tests.support.memory import Memory, Story, outcome

ONE, OTHER = new_id(b"\1" * 16), new_id(b"\2" * 16)
HOUR_NS = 3600 * 10**9


def sealed(text: str) -> EncryptedValue:
    return EncryptedValue(owner="cluster", box=text.encode())


def root(name: str) -> RootCertificate:
    return RootCertificate(trust=TrustRoot(certificate=name), key=sealed(name))


CREATE = CreateCluster(
    cluster_id="c", at=1, spec=SwarmSpec(), root=root("first"), worker_token=sealed("worker"),
    manager_token=sealed("manager"), unlock_key=sealed("unlock"), pools=("10.0.0.0/8",), subnet_size=24,
    data_path_port=4789, manager=ONE,
)  # fmt: skip


def update(version: int = 1, **changes: Any) -> UpdateCluster:
    rotations = {"worker_token": None, "manager_token": None, "rotates_unlock_key": False, **changes}
    spec = SwarmSpec(**{key: rotations.pop(key) for key in list(rotations) if key in SwarmSpec.__struct_fields__})
    return UpdateCluster(cluster_id="c", at=2, version=version, spec=spec, unlock_key=sealed("new"), **rotations)


def of_cluster(*commands: Command) -> Story:
    return Story(cluster.DECIDER, "c").when(CREATE, *commands)


def test_an_update_must_name_the_current_version() -> None:
    """docker-py compares this message."""
    message = "rpc error: code = Unknown desc = update out of sequence"
    of_cluster(update(version=7)).rejected(Reason.SYSTEM, message)
    state = of_cluster(update(task_history_limit=2)).then(ClusterUpdated(at=2, spec=SwarmSpec(task_history_limit=2)))
    assert state.version == 2


def test_a_certificate_is_valid_for_at_least_an_hour() -> None:
    message = "rpc error: code = InvalidArgument desc = minimum certificate expiry time is: 1h0m0s"
    of_cluster(update(certificate_expiry_ns=HOUR_NS - 1)).rejected(Reason.INVALID, message)


def test_rotating_one_join_token_keeps_the_other() -> None:
    state = of_cluster(update(worker_token=sealed("fresh"))).then(
        ClusterUpdated(at=2, spec=SwarmSpec()), ClusterTokensRotated(worker_token=sealed("fresh"))
    )
    assert (state.worker_token, state.manager_token) == (sealed("fresh"), sealed("manager"))


def test_locked_managers_have_one_key_until_it_is_rotated() -> None:
    lock, locked = update(autolock=True), SwarmSpec(autolock=True)
    changed = ClusterUnlockKeyChanged(unlock_key=sealed("new"))
    assert of_cluster(lock).then(ClusterUpdated(at=2, spec=locked), changed).unlock_key == sealed("new")
    again = update(version=2, autolock=True)
    of_cluster(lock, again).then(ClusterUpdated(at=2, spec=locked))
    rotate = update(version=2, autolock=True, rotates_unlock_key=True)
    of_cluster(lock, rotate).then(ClusterUpdated(at=2, spec=locked), changed)
    state = of_cluster(lock, update(version=2)).then(ClusterUpdated(at=2, spec=SwarmSpec()), ClusterUnlockKeyChanged())
    assert state.unlock_key is None


def test_the_old_root_is_trusted_until_all_nodes_have_the_next_one() -> None:
    begin = update(next_root=root("next"))
    state = of_cluster(begin).then(
        ClusterUpdated(at=2, spec=SwarmSpec()), ClusterRootRotationBegan(at=2, root=root("next"))
    )
    assert (state.root, state.signing_root) == (root("first"), root("next"))
    end = EndRootRotation(
        cluster_id="c", at=3, certificate="next", worker_token=sealed("w2"), manager_token=sealed("m2")
    )
    rotated = ClusterRootRotated(at=3, worker_token=sealed("w2"), manager_token=sealed("m2"))
    state = of_cluster(begin, end).then(rotated)
    assert (state.root, state.next_root, state.worker_token) == (root("next"), None, sealed("w2"))
    of_cluster(begin, end, end).then()


def test_a_cluster_keeps_the_address_family_of_its_tunnels_and_its_managers() -> None:
    state = after(cluster.DECIDER, replace(CREATE, tunnel_version=6), AddManager(cluster_id="c", node_id=OTHER))
    assert (state.tunnel_version, set(state.managers)) == (6, {ONE, OTHER})


def test_the_last_manager_cannot_be_demoted() -> None:
    message = "rpc error: code = FailedPrecondition desc = attempting to demote the last manager of the swarm"
    drop = DropManager(cluster_id="c", node_id=ONE)
    of_cluster(drop).rejected(Reason.INVALID, message)
    of_cluster(AddManager(cluster_id="c", node_id=OTHER), drop).then(ClusterManagerDropped(node_id=ONE))


# -- nodes -------------------------------------------------------------------------------------------------------------

WORKER = AdmitNode(node_id=ONE, at=1, spec=NodeSpec(role=Role.WORKER))
MANAGER = AdmitNode(node_id=ONE, at=1, spec=NodeSpec(role=Role.MANAGER), peer=3, manager_address="10.0.0.1:2377")
READY = ReportNodeReady(node_id=ONE, at=2, description=NodeDescription(hostname="a"), address="10.0.0.1")
DOWN = ReportNodeDown(node_id=ONE, at=3, message="heartbeat failure")


def after(decider: Decider[Any], *commands: Command) -> Any:
    state = decider.initial(commands[0].key if commands else ONE)
    for command in commands:
        for event in decider.decide(state, command):
            state = decider.evolve(state, event)
    return state


@pytest.mark.parametrize(
    ("life", "command", "expected"),
    [
        ((), READY, "no: not found"),
        ((WORKER,), READY, "ready"),
        ((WORKER, READY), READY, "nothing"),
        ((WORKER, READY), DOWN, "went_down"),
        ((WORKER, READY, DOWN), DOWN, "nothing"),
        ((WORKER, READY, DOWN), READY, "ready"),
        ((WORKER, READY), RemoveNode(node_id=ONE, at=4, force=False), "no: invalid"),
        ((WORKER, READY), RemoveNode(node_id=ONE, at=4, force=True), "removed"),
        ((WORKER, READY, DOWN), RemoveNode(node_id=ONE, at=4, force=False), "removed"),
        ((MANAGER, READY, DOWN), RemoveNode(node_id=ONE, at=4, force=True), "no: invalid"),
        ((WORKER,), ReportManager(node_id=ONE, at=4, peer=5, address="10.0.0.1:2377"), "manager_changed"),
    ],
)
def test_node_commands_are_accepted_or_refused_by_state(
    life: tuple[Command, ...], command: Command, expected: str
) -> None:
    assert outcome(node.DECIDER, after(node.DECIDER, *life), command) == expected


def test_a_node_that_is_back_no_longer_says_why_it_was_down() -> None:
    assert after(node.DECIDER, WORKER, READY, DOWN).message == "heartbeat failure"
    assert after(node.DECIDER, WORKER, READY, DOWN, READY).message == ""


def test_only_changes_by_users_increase_the_version_of_a_node() -> None:
    """An update conflicts with the update of another client, not with a heartbeat."""
    drain = NodeSpec(role=Role.WORKER, availability=Availability.DRAIN)
    update_node = UpdateNode(node_id=ONE, at=5, version=1, spec=drain)
    state: NodeState = after(node.DECIDER, WORKER, READY, DOWN, READY, update_node)
    assert (state.version, state.spec) == (2, drain)
    assert outcome(node.DECIDER, state, update_node) == "no: system"


# -- secrets and configs -----------------------------------------------------------------------------------------------

SECRET = secret.CreateSecret(id=ONE, at=1, name="db", labels={}, value=sealed("x"), templating=None)
CONFIG = config.CreateConfig(id=ONE, at=1, name="db", labels={}, value=b"x", templating=None)


def relabel(name: str = "db", version: int = 1, *, other_value: bool = False) -> tuple[Command, Command]:
    rest = {"at": 2, "version": version, "name": name, "labels": {"a": "b"}, "other_value": other_value}
    return secret.UpdateSecret(id=ONE, **rest), config.UpdateConfig(id=ONE, **rest)


@pytest.mark.parametrize(("decider", "create", "which"), [(secret.DECIDER, SECRET, 0), (config.DECIDER, CONFIG, 1)])
def test_only_labels_of_secrets_and_configs_change(decider: Decider[Any], create: Command, which: int) -> None:
    message = "rpc error: code = InvalidArgument desc = only updates to Labels are allowed"
    Story(decider, ONE).when(create, relabel("other")[which]).rejected(Reason.INVALID, message)
    Story(decider, ONE).when(create, relabel(other_value=True)[which]).rejected(Reason.INVALID, message)
    state = after(decider, create, relabel()[which])
    assert (dict(state.labels), state.version) == ({"a": "b"}, 2)
    assert outcome(decider, state, relabel()[which]) == "no: system"
    remove = (secret.RemoveSecret(id=ONE, at=3), config.RemoveConfig(id=ONE, at=3))[which]
    removed = after(decider, create, remove)
    assert decider.terminal(removed)
    assert outcome(decider, removed, remove) == "no: not found"


@pytest.mark.parametrize("name", ["", "-a", "a-", "a b", "ä", "a" * 65])
def test_invalid_secret_names_are_refused(name: str) -> None:
    create = secret.CreateSecret(id=ONE, at=1, name=name, labels={}, value=sealed("x"), templating=None)
    assert outcome(secret.DECIDER, secret.DECIDER.initial(ONE), create) == "no: invalid"


def test_names_are_unique_per_kind() -> None:
    memory = Memory()
    memory.execute(ReserveName(kind=NameKind.SECRET, name="db", owner=ONE))
    memory.execute(ReserveName(kind=NameKind.CONFIG, name="db", owner=OTHER))
    conflicting = ReserveName(kind=NameKind.SECRET, name="db", owner=OTHER)
    from engine.aggregates.system.names import DECIDER

    Story(DECIDER, conflicting.key).when(ReserveName(kind=NameKind.SECRET, name="db", owner=ONE), conflicting).rejected(
        Reason.CONFLICT, "rpc error: code = AlreadyExists desc = secret db already exists"
    )


# -- a node's own log --------------------------------------------------------------------------------------------------

ADDRESSES = NodeAddresses(listen="0.0.0.0:2377", advertise="10.0.0.1:2377", local="10.0.0.1")
JOIN = ReportJoined(at=1, cluster_id="c", node_id=ONE, peer=3, addresses=ADDRESSES)
CHANGE = ReportSwarmChange(position=9, type="secret", action="create", actor_id=OTHER, attributes={"name": "db"})


@pytest.mark.parametrize(
    ("life", "command", "expected"),
    [
        ((), LeaveSwarm(at=2), "no: unavailable"),
        ((), JOIN, "joined"),
        ((), CHANGE, "nothing"),
        ((JOIN,), JOIN, "no: unavailable"),
        ((JOIN,), CHANGE, "cluster_changed"),
        ((JOIN, CHANGE), CHANGE, "nothing"),
        ((JOIN,), ReportRole(at=2, peer=3), "nothing"),
        ((JOIN,), ReportRole(at=2, peer=0), "role_changed"),
        ((JOIN, CHANGE, LeaveSwarm(at=2), JOIN), CHANGE, "cluster_changed"),
    ],
)
def test_a_node_is_in_one_cluster_at_a_time(life: tuple[Command, ...], command: Command, expected: str) -> None:
    assert outcome(membership.DECIDER, after(membership.DECIDER, *life), command) == expected


def test_names_of_secrets_that_differ_only_in_case_conflict() -> None:
    first, second = (ReserveName(kind=NameKind.SECRET, name=name, owner=name) for name in ("db", "DB"))
    assert first.key == second.key
