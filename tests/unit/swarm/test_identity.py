"""When a node renews its certificate, and what it does after a certificate has expired."""

import types
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest

from engine.aggregates.values.swarm.cluster import NodeID, Role, SwarmID
from engine.eventlog.cluster_keys import KeyFile
from engine.lib.entropy import SystemEntropy
from engine.lib.errors import DriverError
from engine.raft.peers import certificates
from engine.swarm.identity import NodeIdentity, first_keys, utc

DAY_NS = 86400 * 10**9
BEGIN_NS = 1_800_000_000 * 10**9


class Clock:
    def __init__(self) -> None:
        self.days = 0.0

    def now_ns(self) -> int:
        return BEGIN_NS + int(self.days * DAY_NS)


def made(tmp_path: Path) -> tuple[NodeIdentity, Clock, certificates.Root]:
    """The identity of a node with a certificate for 90 days."""
    clock, entropy = Clock(), SystemEntropy()
    root = certificates.new_root(utc(BEGIN_NS))
    keys = first_keys(entropy, root, NodeID("n"), SwarmID("c"), utc(BEGIN_NS))
    file = KeyFile(tmp_path / "cluster/keys", entropy)
    file.write(keys)
    context = cast(Any, types.SimpleNamespace(clock=clock, entropy=entropy))
    return NodeIdentity(context, mock.sentinel.no_peers, file, keys, peer=0), clock, root


def test_a_certificate_is_renewed_after_half_of_its_life(tmp_path: Path) -> None:
    identity, clock, _ = made(tmp_path)
    clock.days = 44
    assert not identity.needs_renewal
    clock.days = 46
    assert identity.needs_renewal
    identity.check_expiry()
    clock.days = 91
    with pytest.raises(
        DriverError, match=r"Swarm certificates have expired\. To replace them, leave the swarm and join"
    ):
        identity.check_expiry()


async def test_a_new_root_certificate_makes_a_renewal_due(tmp_path: Path) -> None:
    """The reply of the leader is on disk before it is used."""
    identity, _, root = made(tmp_path)
    following = certificates.new_root(utc(BEGIN_NS))
    roots = (following.trust.certificate, root.trust.certificate)
    changed = identity.changed.next
    await identity.update(roots)
    assert changed.is_set()
    assert identity.needs_renewal
    assert identity.trust == root.trust
    certificate = certificates.sign(
        following, identity.renewal_request(), node_id=NodeID("n"), cluster_id=SwarmID("c"),
        role=Role.MANAGER, now=utc(BEGIN_NS), expiry_s=86400.0,
    )  # fmt: skip
    await identity.update(roots, certificate)
    assert not identity.needs_renewal
    assert identity.trust == following.trust
    assert KeyFile(tmp_path / "cluster/keys", SystemEntropy()).read() == identity.keys


@pytest.mark.parametrize("ahead_s", [1, 3500])
async def test_a_one_hour_certificate_is_not_renewed_continuously(tmp_path: Path, ahead_s: int) -> None:
    """Neither the hour by which it is backdated nor a clock that is ahead makes a new certificate due."""
    identity, clock, root = made(tmp_path)
    clock.days = ahead_s / 86400
    certificate = certificates.sign(
        root, identity.renewal_request(), node_id=NodeID("n"), cluster_id=SwarmID("c"),
        role=Role.MANAGER, now=utc(BEGIN_NS), expiry_s=3600.0,
    )  # fmt: skip
    await identity.update(identity.keys.roots, certificate)
    assert not identity.needs_renewal
    clock.days += 1800 / 86400
    assert identity.needs_renewal


async def test_a_renewal_replaces_the_key_and_a_late_reply_changes_nothing(tmp_path: Path) -> None:
    identity, _, root = made(tmp_path)
    old, request = identity.keys, identity.renewal_request()
    identity.renewal_request()  # the next heartbeat asks again
    certificate = certificates.sign(
        root, request, node_id=NodeID("n"), cluster_id=SwarmID("c"), role=Role.MANAGER, now=utc(BEGIN_NS), expiry_s=1
    )
    for reply in (certificate, old.certificate, b"rubbish"):
        await identity.update(old.roots, reply)
        assert identity.keys.certificate == certificate
        assert identity.keys.tunnel_key != old.tunnel_key
        assert certificates.is_for_key(certificate, identity.keys.node)
    assert not certificates.is_for_key(certificate, old.node)


@pytest.mark.parametrize("skew_days", [1, -2])
async def test_a_certificate_from_a_wrong_clock_does_not_replace_a_valid_one(tmp_path: Path, skew_days: int) -> None:
    identity, _, root = made(tmp_path)
    valid = identity.keys
    untimely = certificates.sign(
        root, identity.renewal_request(), node_id=NodeID("n"), cluster_id=SwarmID("c"),
        role=Role.MANAGER, now=utc(BEGIN_NS + skew_days * DAY_NS), expiry_s=86400.0,
    )  # fmt: skip
    await identity.update(valid.roots, untimely)
    assert identity.keys == valid


def test_a_root_from_a_clock_that_was_ahead_can_be_used_at_the_right_time() -> None:
    root = certificates.new_root(utc(BEGIN_NS + 400 * DAY_NS))
    assert certificates.root_of(root.trust.certificate, root.key.decode(), utc(BEGIN_NS)) == root
