"""Endpoints and published ports, the values that connect a container to a network."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.container.config import EndpointConfig
from engine.aggregates.values.encrypted import Decrypt, EncryptedValue


class PublishedPort(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, order=True):
    """A host port that leads to a container port. protocol: tcp, udp, sctp. host_ip: `0.0.0.0`, `::` or one address.
    host_port: 0 if the container's own address is reached from outside and no host port is used."""

    host_ip: str
    host_port: int
    container_port: int
    protocol: str = "tcp"


class Route(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """destination: CIDR. next_hop: "" if the destination is on the link."""

    destination: str
    next_hop: str = ""

    @property
    def is_default(self) -> bool:
        return self.destination.endswith("/0")


class PluginLink(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a network plugin has made for an endpoint. source: the interface on the host that the container gets, if
    any. prefix: of its name inside. gateway_service: a container without a gateway is to get one from the engine."""

    source: str = ""
    prefix: str = ""
    routes: tuple[Route, ...] = ()
    gateway_service: bool = False


class Endpoint(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A container's endpoint on a network, as allocated. Addresses have no prefix length; it has its own field."""

    endpoint_id: str
    network_id: str
    container_id: str
    mac_address: str = ""
    ipv4_address: str = ""
    ipv4_prefix_length: int = 0
    ipv4_gateway: str = ""
    ipv6_address: str = ""
    ipv6_prefix_length: int = 0
    ipv6_gateway: str = ""
    dns_names: tuple[str, ...] = ()
    link: PluginLink | None = None
    other_subnets: tuple[str, ...] = ()
    """Of its overlay network. They are on the same link."""

    @property
    def source(self) -> str:
        return self.link.source if self.link is not None else ""

    @property
    def routes(self) -> tuple[Route, ...]:
        if self.link is not None:
            return self.link.routes
        return tuple(Route(destination=subnet) for subnet in self.other_subnets)

    @property
    def has_gateway(self) -> bool:
        return bool(self.ipv4_gateway or self.ipv6_gateway) or any(route.is_default for route in self.routes)


class PortRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request to publish a port on any free host port of `first_port`..`last_port` (0, 0: an ephemeral one). routed:
    the container's own address is reached from outside, and no host port is needed."""

    host_ip: str
    first_port: int
    last_port: int
    container_port: int
    protocol: str = "tcp"
    routed: bool = False


class NetworkAttachment(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A container's request to be on a network. `name`: as the user gave it, or the network's own. `network_id`: ""
    until the container has joined. Before that, the attachment follows the name; afterwards it stays with that network,
    as in moby (getNetworkID). `config`: the user's EndpointConfig. `secrets`: its complete `driver_opts`, if they have
    placeholders (network_secrets.py)."""

    name: str
    network_id: str = ""
    config: EndpointConfig = EndpointConfig()
    secrets: EncryptedValue | None = None

    def opened(self, decrypt: Decrypt) -> NetworkAttachment:
        """Return the attachment with its complete options. It must not enter the log."""
        if self.secrets is None or (plain := decrypt(self.secrets)) is None:
            return self
        config = replace(self.config, driver_opts=msgspec.json.decode(plain, type=dict[str, str]))
        return replace(self, config=config, secrets=None)
