"""The resources that a network plugin or an IPAM plugin holds for the engine until they are released."""

from __future__ import annotations

import enum

import msgspec


class GrantKind(enum.Enum):
    POOL = "pool"
    ADDRESS = "address"
    ALLOCATION = "allocation"
    NETWORK = "network"
    ENDPOINT = "endpoint"
    JOIN = "join"
    CONNECTIVITY = "external connectivity"


class Grant(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One thing that a plugin holds for the engine.

    Attributes:
        owner: The id of an endpoint, or in a swarm's log of a task, service or attachment; "" for the network itself.
        subnet: The subnet of a pool, or of the pool that an address is from.
    """

    plugin: str
    kind: GrantKind
    owner: str = msgspec.field(default="", name="endpoint_id")
    subnet: str = ""
    address: str = ""


def bare_name(plugin: str) -> str:
    """Return a plugin's name without the tag `latest`.

    A managed plugin can be named with or without it.
    """
    return plugin.removesuffix(":latest")
