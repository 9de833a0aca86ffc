"""What a network plugin or an IPAM plugin keeps for the engine until the engine releases it."""

from __future__ import annotations

import enum

import msgspec


class GrantKind(enum.Enum):
    POOL = "pool"
    ADDRESS = "address"
    NETWORK = "network"
    ENDPOINT = "endpoint"
    JOIN = "join"
    CONNECTIVITY = "external connectivity"


class Grant(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """endpoint_id: "" if it belongs to the network itself; in the cluster's log, the id of a task, service or guest.
    subnet: of a pool, and of an address's pool."""

    plugin: str
    kind: GrantKind
    endpoint_id: str = ""
    subnet: str = ""
    address: str = ""
