"""`RUN --device`: which CDI devices a step gets, and whether its client has allowed them with `--allow device`.

Source: moby/buildkit solver/llbsolver/cdidevices and vertex.go, util/entitlements.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from engine.formats.llb.operations import Device
from engine.lib import shell
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat.text import csv_fields, quoted

DEVICE = "device"
"""The entitlement for all devices. `device=NAME` is for some, and `device=NAME,alias=OTHER` also renames them."""
_CLASS = "org.mobyproject.buildkit.device.class"
_AUTO_ALLOW = "org.mobyproject.buildkit.device.autoallow"

HostDevices = Mapping[str, Mapping[str, object]]
"""The annotations of each CDI device of the host, by its name."""


class Grant(msgspec.Struct, frozen=True):
    """One `--allow device`. `name` is "" for all devices."""

    name: str = ""
    alias: str = ""


def parse_grant(entitlement: str) -> Grant | None:
    """Return None for an entitlement of another kind. Raises Rejected(INVALID)."""
    kind, _, value = entitlement.partition("=")
    if kind != DEVICE:
        return None
    if not value:
        return Grant()
    try:
        name, *options = csv_fields(value)
    except ValueError as error:
        raise Rejected(Reason.INVALID, f"invalid device config {quoted(value)}: {error}") from error
    if not name or not all(option.startswith("alias=") for option in options):
        raise Rejected(Reason.INVALID, f"invalid device config {quoted(value)}: use device=NAME[,alias=OTHER]")
    return Grant(name, options[-1].removeprefix("alias=") if options else "")


def allowed_devices(
    requested: Sequence[Device], entitlements: Iterable[str], host: HostDevices, warn: Callable[[str], None]
) -> tuple[Device, ...]:
    """Return the devices that a step gets, by their full names. `warn` is told of each optional one that is missing.

    Raises:
        Rejected: A required device is missing, or the client has not allowed one that exists.
    """
    grants = [grant for grant in map(parse_grant, sorted(entitlements)) if grant is not None]
    aliases = {grant.alias: grant.name for grant in grants if grant.alias}
    granted = {name for grant in grants for name in (_matching(grant.name, host) if grant.name else host)}
    names: list[str] = []
    for device in requested:
        matches = _matching(aliases.get(device.name, device.name), host)
        if not matches and not device.optional:
            raise Rejected(Reason.NOT_FOUND, f"required device {quoted(device.name)} is not registered")
        if not matches:
            warn(f"WARNING: the optional device {device.name} is not registered, so the step does not get it")
        names += matches
    for name in names:
        if name not in granted and str(host[name].get(_AUTO_ALLOW)).lower() not in ("1", "t", "true"):
            message = shell.message(
                t"device {name} is requested by the build but not allowed: add `--allow device={name}`"
            )
            raise Rejected(Reason.FORBIDDEN, message)
    return tuple(Device(name=name) for name in dict.fromkeys(names))


def _matching(pattern: str, host: HostDevices) -> list[str]:
    """Return the devices for `vendor/kind=name`, `vendor/kind=*`, `vendor/kind` (its first), or an annotated class."""
    kind, _, name = pattern.partition("=")
    of_kind = sorted(device for device in host if device.startswith(f"{kind}="))
    match name:
        case "":
            matches = of_kind[:1]
        case "*":
            matches = of_kind
        case _:
            matches = [pattern] if pattern in host else []
    return matches or sorted(device for device, annotations in host.items() if annotations.get(_CLASS) == pattern)
