"""Converts the value of an option, from a flag's text or from daemon.json, to its type in DaemonConfig."""

import json
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from engine.aggregates.values.container.config import Ulimit
from engine.config import authorization, builder, image_policy, sockets
from engine.config.daemon import (
    AddressPool,
    NriConfig,
    RuntimeConfig,
    Webhook,
    size_bytes,
)
from engine.config.disk import DiskConfig
from engine.config.option_table import Kind
from engine.config.undo import UndoConfig
from engine.lib.gocompat import json_matching

RUNC_SHIM = "io.containerd.runc.v2"


class _Limits(msgspec.Struct, frozen=True, rename="pascal"):
    """An entry of `default-ulimits`. As in dockerd, a missing limit is 0."""

    soft: int | float | str = 0
    hard: int | float | str = 0


def boolean(source: object) -> bool:
    if isinstance(source, bool):
        return source
    spellings = {"1": True, "t": True, "true": True, "0": False, "f": False, "false": False}
    try:
        return spellings[str(source).lower()]
    except KeyError as error:
        raise ValueError("invalid syntax") from error


def _text(source: object) -> str:
    if not isinstance(source, str):
        raise TypeError("expected a string")
    return source


def _number(source: object) -> int:
    if isinstance(source, bool) or not isinstance(source, int | str):
        raise TypeError("expected a number")
    try:
        number = int(source)
    except ValueError as error:
        raise ValueError("expected a number") from error
    return _in_range(number)


def _size(source: object) -> int:
    return _in_range(source) if isinstance(source, int) else size_bytes(_text(source))


def _in_range(number: int) -> int:
    """Refuse numbers beyond 64 bits, as Go's flags do."""
    if not -(2**63) <= number < 2**63:
        raise ValueError("value out of range")
    return number


def _list(source: object) -> tuple[str, ...]:
    if isinstance(source, str):
        raise TypeError("expected a list")
    return msgspec.convert(source, tuple[str, ...])


def _map(source: object) -> dict[str, str]:
    if isinstance(source, dict):
        return {str(key): value if isinstance(value, str) else json.dumps(value) for key, value in source.items()}
    pairs = [text.partition("=") for text in _list(source)]
    if any(not separator for _, separator, _ in pairs):
        raise ValueError("expected key=value")
    return {key: value for key, _, value in pairs}


def _driver_options(source: object) -> dict[str, dict[str, str]]:
    if isinstance(source, dict):
        return {str(driver): _map(options) for driver, options in source.items()}
    by_driver: dict[str, dict[str, str]] = {}
    for text in _list(source):
        ((driver, option),) = _map([text]).items()
        by_driver[driver] = {**by_driver.get(driver, {}), **_map([option])}
    return by_driver


def _pools(source: object) -> tuple[AddressPool, ...]:
    entries = msgspec.convert(source, list[dict[str, Any] | str])
    pools = [_map(text.split(",")) if isinstance(text, str) else text for text in entries]
    pools = [json_matching.match_keys(pool, "base", "size") for pool in pools]
    return tuple(AddressPool(base=pool["base"], size=int(pool["size"])) for pool in pools)


def _ulimits(source: object) -> tuple[Ulimit, ...]:
    if isinstance(source, dict):
        by_name = json_matching.convert(source, dict[str, _Limits])
        return tuple(Ulimit(name=name, soft=int(value.soft), hard=int(value.hard)) for name, value in by_name.items())
    ulimits = []
    for name, limits in _map(source).items():
        soft, _, hard = limits.partition(":")
        ulimits.append(Ulimit(name=name, soft=int(soft), hard=int(hard or soft)))
    return tuple(ulimits)


def _runtimes(source: object) -> dict[str, RuntimeConfig]:
    """Read `runtimes`. Unknown keys are ignored, as in dockerd: NVIDIA's tool writes an unused `args`."""
    if not isinstance(source, dict):
        source = {name: {"path": path} for name, path in _map(source).items()}
    runtimes: dict[str, RuntimeConfig] = {}
    for name, value in source.items():
        if name == "native":
            raise ValueError("runtime name 'native' is reserved")
        if not isinstance(value, dict):
            raise TypeError(f"runtime {name}: expected an object")
        fields = json_matching.match_keys(value, "path", "runtimeArgs", "runtimeType", "options")
        arguments = _list(fields.get("runtimeArgs") or ())
        runtimes[name] = RuntimeConfig(path=_runtime_path(name, fields), runtime_args=arguments)
    return runtimes


def _runtime_path(name: str, value: Mapping[str, Any]) -> str:
    """Return the path of the binary, or of the binary that containerd's shim for runc would run."""
    path = value.get("path")
    kind = value.get("runtimeType")
    settings = json_matching.match_keys(dict(value.get("options") or {}), "BinaryName")
    if path and (kind or settings):
        raise ValueError(f"runtime {name}: cannot have both a path and a runtimeType")
    if path:
        return _text(path)
    if not kind:
        raise ValueError(f"runtime {name}: either a runtimeType or a path must be configured")
    if kind != RUNC_SHIM:
        raise ValueError(f"runtime {name}: the runtimeType {kind} is not implemented by this engine; set path instead")
    others = sorted(set(settings) - {"BinaryName"})
    if others:
        raise ValueError(f"runtime {name}: the options {', '.join(others)} are not implemented by this engine")
    return _text(settings.get("BinaryName") or "runc")


def _features(source: object) -> dict[str, bool]:
    if isinstance(source, dict):
        return {str(name): boolean(value) for name, value in source.items()}
    pairs = [text.partition("=") for text in _list(source)]
    return {name: boolean(value) if separator else True for name, separator, value in pairs}


def _nri(source: object) -> NriConfig:
    if not isinstance(source, dict):
        pairs = (term.partition("=") for text in _list(source) for term in text.split(","))
        source = {key: boolean(value or True) if key == "enable" else value for key, _, value in pairs}
    return json_matching.convert({key: value for key, value in source.items() if value != ""}, NriConfig)


READERS: Mapping[Kind, Callable[[object], Any]] = {
    Kind.TEXT: _text,
    Kind.NUMBER: _number,
    Kind.BOOLEAN: boolean,
    Kind.SIZE: _size,
    Kind.LIST: _list,
    Kind.MAP: _map,
    Kind.POOLS: _pools,
    Kind.ULIMITS: _ulimits,
    Kind.RUNTIMES: _runtimes,
    Kind.BUILDER: builder.read,
    Kind.DISK: lambda source: msgspec.convert(source, DiskConfig),
    Kind.UNDO: lambda source: msgspec.convert(source, UndoConfig),
    Kind.DRIVER_OPTIONS: _driver_options,
    Kind.WEBHOOKS: lambda source: msgspec.convert(source, tuple[Webhook, ...]),
    Kind.RULES: authorization.read,
    Kind.SOCKETS: sockets.read,
    Kind.FEATURES: _features,
    Kind.NRI: _nri,
    Kind.IMAGE_POLICY: image_policy.read,
    Kind.ANY: lambda source: source,
}
"""For each kind, the function that converts a value. It raises ValueError, TypeError or KeyError for an invalid one."""
