"""The default network's pools, from options and from the existing addresses of its bridge."""

import pytest

from engine.config.daemon import ConfigError, DaemonConfig
from engine.planning.network.default_bridge import settings

KERNEL_GIVEN = "fe80::42:1/64"


def pools(*there: str, bridge: str = "", **options: str) -> list[tuple[str, str, str]]:
    """Return (subnet, range, gateway) of both families. there: existing addresses of the bridge, in addition to the
    kernel's."""
    config = DaemonConfig(ipv6=True, bridge=bridge, **options)  # type: ignore[arg-type]
    planned = settings(config, (), host_id="host", bridge_addresses=(KERNEL_GIVEN, *there))
    return [(pool.subnet, pool.ip_range, pool.gateway) for pool in planned.pools]


def test_an_existing_docker0_keeps_its_addresses() -> None:
    assert pools("192.168.176.88/24", "fdd1:8161::8888/64") == [
        ("192.168.176.0/24", "", "192.168.176.88"),
        ("fdd1:8161::/64", "", "fdd1:8161::8888"),
    ]


@pytest.mark.parametrize(
    ("existing", "fixed", "expected"),
    [
        # a smaller range for containers
        ("192.168.176.88/20", "192.168.176.0/24", ("192.168.176.0/20", "192.168.176.0/24", "192.168.176.88")),
        # a larger one: the subnet grows, the address does not change
        ("192.168.176.88/24", "192.168.176.0/20", ("192.168.176.0/20", "192.168.176.0/20", "192.168.176.88")),
        # another one
        ("192.168.176.88/24", "192.168.177.0/24", ("192.168.177.0/24", "192.168.177.0/24", "192.168.177.1")),
    ],
)
def test_docker0_follows_a_range_that_has_changed(existing: str, fixed: str, expected: tuple[str, str, str]) -> None:
    assert pools(existing, fixed_cidr=fixed)[0] == expected


@pytest.mark.parametrize("bridge", ["", "mine"])
def test_link_local_addresses_are_used_when_asked_for(bridge: str) -> None:
    v4 = "192.168.176.88/20"
    assert pools(v4, bridge=bridge, fixed_cidr_v6="fe80::/64")[1] == ("fe80::/64", "fe80::/64", "fe80::42:1")
    existing = (v4, "fe80:1234::88/56")
    actual = pools(*existing, bridge=bridge, fixed_cidr_v6="fe80:1234::/64")[1]
    assert actual == ("fe80:1234::/56", "fe80:1234::/64", "fe80:1234::88")


def test_an_administrators_bridge_without_addresses_gets_them_from_the_ranges() -> None:
    assert pools(bridge="mine", fixed_cidr="192.168.176.0/24", fixed_cidr_v6="fdd1::/64") == [
        ("192.168.176.0/24", "192.168.176.0/24", "192.168.176.1"),
        ("fdd1::/64", "fdd1::/64", "fdd1::1"),
    ]


def test_an_administrators_bridge_without_addresses_and_ranges_gets_free_ones() -> None:
    assert pools(bridge="mine")[0] == ("172.17.0.0/16", "", "172.17.0.1")


@pytest.mark.parametrize("fixed", ["192.168.176.0/24", "192.168.177.0/24"])
def test_the_address_whose_subnet_contains_the_range_is_chosen(fixed: str) -> None:
    existing = ("192.168.160.88/20", "192.168.176.88/20", "192.168.192.88/20", "fdd1::1/64")
    assert pools(*existing, bridge="mine", fixed_cidr=fixed)[0] == ("192.168.176.0/20", fixed, "192.168.176.88")


@pytest.mark.parametrize(
    ("existing", "fixed"),
    [
        ("192.168.176.88/24", "192.168.176.0/20"),
        ("192.168.160.88/20", "192.168.176.0/24"),
        ("192.168.177.1/24", "192.168.176.0/20"),
    ],
)
def test_a_range_that_does_not_fit_an_administrators_bridge_is_left_out(existing: str, fixed: str) -> None:
    """For IPv6 it is an error, as in moby."""
    subnet, ip_range, gateway = pools(existing, "fdd1::1/64", bridge="mine", fixed_cidr=fixed)[0]
    assert (ip_range, gateway) == ("", existing.partition("/")[0])
    with pytest.raises(ConfigError, match="outside any subnet implied"):
        pools(existing, "fdd1::8888/64", bridge="mine", fixed_cidr_v6="fdd1::/60")
    assert subnet
