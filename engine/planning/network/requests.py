"""The request for a new network, as clients send it and as a node makes it for its tasks."""

from collections.abc import Mapping
from typing import Annotated

import msgspec

from engine.aggregates.values.network.drivers import DEFAULT_IPAM


class IPAMConfigBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """One requested subnet. `auxiliary` is --aux-address in Docker's CLI."""

    subnet: str = ""
    ip_range: str = msgspec.field(default="", name="IPRange")
    gateway: str = ""
    auxiliary: Mapping[str, str] | None = msgspec.field(default=None, name="AuxiliaryAddresses")


class IPAMBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    driver: str = ""
    config: tuple[IPAMConfigBody, ...] | None = None
    options: Mapping[str, str] | None = None


class ConfigReference(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    network: str = ""


class NetworkOrigin(msgspec.Struct, frozen=True, kw_only=True):
    """The id and history of a network that is imported from Docker.

    The id is kept because the name of the network's bridge is derived from it.
    """

    network_id: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
    created_at: int
    has_automatic_subnets: bool


class CreateNetworkBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The body of `POST /networks/create`.

    The field `CheckDuplicate` of old clients is ignored, because a duplicate name is always refused.
    """

    name: str = ""
    driver: str = ""
    scope: str = ""
    internal: bool = False
    attachable: bool = False
    ingress: bool = False
    config_only: bool = False
    config_from: ConfigReference | None = None
    ipam: IPAMBody | None = msgspec.field(default=None, name="IPAM")
    enable_ipv4: bool | None = msgspec.field(default=None, name="EnableIPv4")
    enable_ipv6: bool | None = msgspec.field(default=None, name="EnableIPv6")
    options: Mapping[str, str] | None = None
    labels: Mapping[str, str] | None = None

    @property
    def ipam_driver(self) -> str:
        return (self.ipam.driver if self.ipam is not None else "") or DEFAULT_IPAM
