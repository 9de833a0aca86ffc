"""The resources that a network plugin or an IPAM plugin holds for the engine until they are released."""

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
    """A resource that a network or IPAM plugin has reserved or created for the engine, such as an IP address.

    The engine records it, because it must later ask the plugin to release it.

    Attributes:
        owner: The id of the endpoint that uses the resource. In the event log of a swarm, it is the id of a task, a
            service or a network attachment. It is "" if the resource belongs to the network itself.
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
