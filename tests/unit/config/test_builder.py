"""The key `builder` of daemon.json."""

import pytest

from engine.config.builder import BuilderConfig, CacheRule, read
from engine.drivers.interfaces.storage import DiskSpace
from engine.planning.builder.cache_policy import HOUR_NS, Prune, policy_of

DISK = DiskSpace(total=100 << 30, free=50 << 30)


def test_keys_are_read_in_any_case_and_with_their_older_names() -> None:
    settings = {
        "Entitlements": {"security-insecure": True, "network-host": False},
        "gc": {
            "defaultKeepStorage": "20GB",
            "policy": [{"keepStorage": "1MB", "filter": ["unused-for=48h", "type=regular"]}],
        },
    }
    actual = read(settings)
    assert (actual.security_insecure, actual.network_host, actual.bounds.reserved) == (True, False, 20 << 30)
    rule = Prune(reserved=1 << 20, unused_ns=48 * HOUR_NS, filters=('type=="regular"',))
    assert policy_of(actual, DISK) == (rule,)


def test_the_default_policy_may_have_other_bounds_or_be_off() -> None:
    assert policy_of(BuilderConfig(cleans_up=False), DISK) == ()
    policy = policy_of(BuilderConfig(bounds=CacheRule(reserved=5 << 30)), DISK)
    assert len(policy) == 4
    assert policy[-1] == Prune(all=True, reserved=5 << 30)


@pytest.mark.parametrize("wrong", [True, {"gc": {"enabled": "yes"}}, {"gc": []}, {"other": 1}, {"gc": {"policy": [1]}}])
def test_invalid_builder_settings_are_refused(wrong: object) -> None:
    with pytest.raises((TypeError, ValueError)):
        read(wrong)
