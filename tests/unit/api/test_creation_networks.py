"""Networks in create requests, as each version of the API interprets them."""

import pytest

from engine.aggregates.values.container.config import (
    ContainerConfig,
    EndpointConfig,
    HostConfig,
    NetworkingConfig,
    PortBinding,
)
from engine.aggregates.values.network.endpoint_options import SYSCTLS
from engine.api.creation_networks import NetworkRequests, convert_network_settings
from engine.lib.errors import Rejected

MAC = "02:42:ac:11:00:99"
OTHER = "02:42:ac:11:00:98"


def meant(
    version: tuple[int, int], mode: str = "", *, mac: str = "", sysctls: dict[str, str] | None = None, **given: object
) -> NetworkRequests:
    """given: settings of endpoints, by network."""
    endpoints = {name: EndpointConfig(**settings) for name, settings in given.items()}  # type: ignore[arg-type]
    return convert_network_settings(
        ContainerConfig(mac_address=mac),
        HostConfig(network_mode=mode, sysctls=sysctls),
        NetworkingConfig(endpoints_config=endpoints or None),
        version,
    )


def macs(requests: NetworkRequests) -> dict[str, str]:
    assert requests.config.mac_address == ""
    return {
        name: endpoint.mac_address
        for name, endpoint in (requests.networking.endpoints_config or {}).items()
        if endpoint
    }


@pytest.mark.parametrize("version", [(1, 43), (1, 44), (1, 51)])
def test_the_container_wide_mac_address_applies_to_the_main_network(version: tuple[int, int]) -> None:
    requests = meant(version, mac=MAC)
    assert macs(requests) == {"bridge": MAC}
    assert bool(requests.warnings) is (version >= (1, 44))
    assert macs(meant(version, "site", mac=MAC, site={})) == {"site": MAC}
    assert macs(meant(version, "default", mac=MAC, default={})) == {"bridge": MAC}


def test_a_container_wide_mac_address_without_a_matching_network_is_refused() -> None:
    for version in ((1, 44), (1, 51)):
        with pytest.raises(Rejected, match="must match the identity of a network"):
            meant(version, "site", mac=MAC, other={})
        with pytest.raises(Rejected, match="must match the endpoint-specific MAC address"):
            meant(version, "site", mac=MAC, site={"mac_address": OTHER})
        assert macs(meant(version, "site", mac=MAC, site={"mac_address": MAC})) == {"site": MAC}
    with pytest.raises(Rejected, match="mac-address and the network mode"):
        meant((1, 43), "host", mac=MAC)


def test_mac_address_fields_that_the_api_version_lacks_are_ignored() -> None:
    assert macs(meant((1, 52), "site", mac=MAC, site={})) == {"site": ""}
    assert macs(meant((1, 43), "site", site={"mac_address": MAC})) == {"site": ""}


def test_sysctls_of_eth0_apply_to_the_main_network() -> None:
    requests = meant((1, 47), sysctls={"net.ipv4.conf.eth0.forwarding": "1", "net.ipv4.ip_forward": "1"})
    assert requests.host.sysctls == {"net.ipv4.ip_forward": "1"}
    endpoint = (requests.networking.endpoints_config or {})["bridge"]
    assert endpoint is not None
    assert endpoint.driver_opts == {SYSCTLS: "net.ipv4.conf.IFNAME.forwarding=1"}
    assert "Migrated sysctl" in requests.warnings[0]
    for version, name in (((1, 48), "eth0"), ((1, 47), "eth1")):
        with pytest.raises(Rejected, match="driver option"):
            meant(version, sysctls={f"net.ipv4.conf.{name}.forwarding": "1"})


@pytest.mark.parametrize("bindings", [(), None])
def test_an_empty_list_of_bindings_asks_for_any_port(bindings: tuple[PortBinding, ...] | None) -> None:
    for version in ((1, 40), (1, 53)):
        host = HostConfig(port_bindings={"80/tcp": bindings})
        requests = convert_network_settings(ContainerConfig(), host, NetworkingConfig(), version)
        assert requests.host.port_bindings == {"80/tcp": (PortBinding(),)}
        assert bool(requests.warnings) is (version >= (1, 52))
