"""Endpoints and published ports, the values that connect a container to a network."""

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.container.config import EndpointConfig
from engine.aggregates.values.encrypted import Decrypt, EncryptedValue

NO_BRIDGE = "network {} has no bridge"
"""The error of a start if the bridge of the network with this id is missing on the host."""


class PublishedPort(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, order=True):
    """A port of the host that leads to a port of a container.

    Attributes:
        host_ip: `0.0.0.0`, `::` or one address.
        host_port: 0 if the container's own address is reached from outside, and no host port is used.
        protocol: tcp, udp or sctp.
    """

    host_ip: str
    host_port: int
    container_port: int
    protocol: str = "tcp"


class Route(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A route to `destination`, which is in CIDR notation. `next_hop` is "" if no gateway is needed to reach it."""

    destination: str
    next_hop: str = ""

    @property
    def is_default(self) -> bool:
        return self.destination.endswith("/0")


class PluginLink(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The network interface and the routes that a network plugin provides for a container's endpoint.

    Attributes:
        source: The name of the host interface that is moved into the container, or "".
        prefix: The prefix of the interface's name inside the container.
        gateway_service: The plugin allows the engine to provide a default gateway if the container has none.
    """

    source: str = ""
    prefix: str = ""
    routes: tuple[Route, ...] = ()
    gateway_service: bool = False


class Endpoint(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A container's connection to one network, with the addresses that were allocated for it.

    The IP addresses are stored without a prefix length. The prefix lengths have their own fields.
    """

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
    """The other subnets of its overlay network. They are on the same link."""

    @property
    def addresses(self) -> tuple[str, ...]:
        return tuple(filter(None, (self.ipv4_address, self.ipv6_address)))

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
    """A request to publish a port on any free host port from `first_port` to `last_port`.

    Attributes:
        first_port: 0 for an ephemeral port.
        routed: The container's own address is reached from outside, so no host port is needed.
    """

    host_ip: str
    first_port: int
    last_port: int
    container_port: int
    protocol: str = "tcp"
    routed: bool = False


class NetworkAttachment(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A container's request to be on a network.

    While `network_id` is empty, the network is looked up by `name`, so it may be recreated in between. Joining or
    connecting to an existing network binds the attachment to that network's id, as in moby (`getNetworkID`).

    Attributes:
        name: The network's own name; or what the user gave, if no such network existed yet.
        network_id: "" while the attachment is not bound to an id.
        config: The user's settings for the endpoint.
        secrets: The complete `driver_opts`, encrypted. It is set if secret values in `config` were replaced by
            placeholders (see secrets.py).
    """

    name: str
    network_id: str = ""
    config: EndpointConfig = EndpointConfig()
    secrets: EncryptedValue | None = None

    def opened(self, decrypt: Decrypt) -> NetworkAttachment:
        """Return this attachment with its secret driver options decrypted.

        If they cannot be decrypted, the placeholders stay. The returned value must not be written to the event log.
        """
        if self.secrets is None or (plaintext := decrypt(self.secrets)) is None:
            return self
        config = replace(self.config, driver_opts=msgspec.json.decode(plaintext, type=dict[str, str]))
        return replace(self, config=config, secrets=None)
