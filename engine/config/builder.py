"""The key `builder` of daemon.json: privileges that builds may request, their egress list, and their limits.

Source: moby daemon/config/builder.go, daemon/internal/builder-next/controller.go (getEntitlements, getGCPolicy).
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from engine.aggregates.values.network.egress import NONE, parse_policy
from engine.lib.gocompat import json_matching
from engine.lib.gocompat.units import binary_bytes

_KEYS = frozenset({"gc", "entitlements", "history", "egress", "max-concurrent-steps", "max-concurrent-builds"})
_STEPS_MAX = 32
_SIZES = {"reserved": ("reservedspace", "keepstorage"), "max_used": ("maxusedspace",), "min_free": ("minfreespace",)}


class CacheRule(msgspec.Struct, frozen=True, kw_only=True):
    """A rule of the build cache's policy. Sizes are in bytes, 0 for no limit.

    Attributes:
        all: Whether it includes results that images share.
        filters: `key=value`, as in `docker builder prune`.
        reserved: The cache is not reduced below this size.
        max_used: The cache is reduced to this size.
        min_free: The cache is reduced until the disk has this much free space.
    """

    all: bool = False
    filters: tuple[str, ...] = ()
    reserved: int = 0
    max_used: int = 0
    min_free: int = 0


class BuilderConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The builder's settings.

    Attributes:
        network_host: Whether clients may give build steps the host's network.
        security_insecure: Whether they may give them all privileges.
        device: Whether they may give them CDI devices.
        cleans_up: Whether the engine applies the cache policy.
        rules: The policy; None for the default.
        bounds: Sizes for the default policy, if configured.
        egress: The entries of the steps' egress list, separated by commas; "" if they have none.
        steps_max: How many processes one build may run at once; 0 for no limit.
        builds_max: How many builds may run processes at once; 0 for no limit.
    """

    network_host: bool = True
    security_insecure: bool = False
    device: bool = True
    cleans_up: bool = True
    rules: tuple[CacheRule, ...] | None = None
    bounds: CacheRule = CacheRule()
    egress: str = ""
    steps_max: int = _STEPS_MAX
    builds_max: int = 0


def read(source: object) -> BuilderConfig:
    """Convert the value from daemon.json. Keys are case-insensitive, as in dockerd.

    Raises:
        ValueError: A key or a size is invalid.
        TypeError: A value has the wrong type.
    """
    settings = _object(source)
    unknown = sorted(settings.keys() - _KEYS)
    if unknown:
        raise ValueError(f"unknown keys: {', '.join(unknown)}")
    entitlements = _object(settings.get("entitlements", {}))
    collection = _object(settings.get("gc", {}))
    policy = collection.get("policy")
    return BuilderConfig(
        network_host=_boolean(entitlements.get("network-host"), default=True),
        security_insecure=_boolean(entitlements.get("security-insecure"), default=False),
        device=_boolean(entitlements.get("device"), default=True),
        egress=_egress(settings.get("egress")),
        steps_max=_limit(settings, "max-concurrent-steps", default=_STEPS_MAX),
        builds_max=_limit(settings, "max-concurrent-builds", default=0),
        cleans_up=_boolean(collection.get("enabled"), default=True),
        rules=None if policy is None else tuple(_rule(_object(rule)) for rule in policy),
        bounds=_rule(
            {name.removeprefix("default"): size for name, size in collection.items() if name.startswith("default")}
        ),
    )


def _limit(settings: Mapping[str, Any], name: str, *, default: int) -> int:
    limit = settings.get(name, default)
    if type(limit) is not int or limit < 0:
        raise ValueError(f"{name} must be a positive number, or 0 for no limit")
    return limit


def _egress(source: object) -> str:
    if source is None:
        return ""
    entries = [source] if isinstance(source, str) else source
    if not isinstance(entries, list) or not all(isinstance(entry, str) for entry in entries):
        raise TypeError("egress must be a list of strings")
    text = ",".join(entries) if entries else NONE
    parse_policy((text,))
    return text


def _rule(settings: Mapping[str, Any]) -> CacheRule:
    filters = settings.get("filter") or ()
    if isinstance(filters, Mapping):  # the form of API requests, which older files use
        filters = tuple(f"{name}={value}" for name, values in filters.items() for value in values)
    sizes = {
        field: binary_bytes(next((str(settings[name]) for name in names if settings.get(name)), "0"))
        for field, names in _SIZES.items()
    }
    return CacheRule(all=_boolean(settings.get("all"), default=False), filters=tuple(map(str, filters)), **sizes)


def _object(source: object) -> dict[str, Any]:
    if not isinstance(source, Mapping):
        raise TypeError("expected an object")
    return {json_matching.folded_key(str(key)): value for key, value in source.items()}


def _boolean(value: object, *, default: bool) -> bool:
    if value is None:
        return default
    if not isinstance(value, bool):
        raise TypeError("expected true or false")
    return value
