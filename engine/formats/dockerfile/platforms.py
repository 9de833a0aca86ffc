"""Platforms in the frontend: parsed as in containerd, and formatted for names and arguments."""

from urllib.parse import unquote

import msgspec

from engine.aggregates.values.image import platform as values
from engine.formats.llb.operations import Platform
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp
from engine.lib.gocompat.text import quoted

_SYSTEM = regexp.compile(r"([A-Za-z0-9_-]+)(?:\(([A-Za-z0-9_.%-]*)((?:\+[A-Za-z0-9_.%-]+)*)\))?")
_PART = regexp.compile(r"[A-Za-z0-9_.-]+")


def parse(text: str, host: Platform) -> Platform:
    """Parse `os/architecture[/variant]`, or a part of it. Raises Rejected.

    `windows(10.0.20348)/amd64` includes a version.
    """
    if "*" in text:
        raise _invalid(f"{quoted(text)}: wildcards not yet supported")
    system, *parts = text.split("/", 3)
    match = _SYSTEM.fullmatch(system)
    if match is None:
        raise _invalid(
            f"{quoted(system)} is an invalid OS component of {quoted(text)}: OSAndVersion specifier component must "
            f"match {quoted(f'^{_SYSTEM.pattern}$')}"
        )
    for part in parts:
        if not _PART.fullmatch(part):
            raise _invalid(
                f"{quoted(part)} is an invalid component of {quoted(text)}: platform specifier component must match "
                f"{quoted(f'^{_PART.pattern}$')}"
            )
    if len(parts) > 2:
        raise _invalid(f"{quoted(text)}: cannot parse platform specifier")
    platform = _wire(values.parse("/".join((match[1], *parts)), _value(host)))
    features = tuple(sorted(filter(None, match[3].split("+")))) if match[3] else ()
    return msgspec.structs.replace(platform, os_version=unquote(match[2] or ""), os_features=features)


def _invalid(message: str) -> Rejected:
    return Rejected(Reason.INVALID, f"{message}: invalid argument")


def normalized(platform: Platform) -> Platform:
    """Return the same spelling for equal platforms."""
    canonical = _value(platform).normalized
    return Platform(
        os=canonical.os,
        architecture=canonical.architecture,
        variant=canonical.variant,
        os_version=platform.os_version,
        os_features=platform.os_features,
    )


def format_platform(platform: Platform) -> str:
    """Return `linux/arm/v7`, with an operating system's version if it has one."""
    system = platform.os + (f"({platform.os_version})" if platform.os_version else "")
    return "/".join(part for part in (system, platform.architecture, platform.variant) if part)


def _value(platform: Platform) -> values.Platform:
    return values.Platform(os=platform.os, architecture=platform.architecture, variant=platform.variant)


def _wire(platform: values.Platform) -> Platform:
    return Platform(os=platform.os, architecture=platform.architecture, variant=platform.variant)
