"""Platforms (`linux/amd64`, `linux/arm64/v8`), and which of them a host can run.

Owns parsing, normalising and the order of fallbacks. Source: containerd/platforms (normalisation of architecture names
and the vector of compatible variants).
"""

from typing import override

import msgspec

from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp

_ARCHITECTURES = {
    "x86_64": ("amd64", ""),
    "x86-64": ("amd64", ""),
    "i386": ("386", ""),
    "i486": ("386", ""),
    "i586": ("386", ""),
    "i686": ("386", ""),
    "aarch64": ("arm64", ""),
    "armhf": ("arm", "v7"),
    "armel": ("arm", "v6"),
    "armv7l": ("arm", "v7"),
    "armv6l": ("arm", "v6"),
}
_COMPONENT = regexp.compile(r"[A-Za-z0-9_.-]+")
_KNOWN = frozenset(
    {"386", "amd64", "arm", "arm64", "loong64", "mips", "mips64", "mips64le", "mipsle", "ppc64", "ppc64le"}
    | {"riscv64", "s390x", "sparc64", "wasm"}
)


class Platform(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An operating system and an architecture. `variant` is the `v7` of `linux/arm/v7`; "" for the default."""

    os: str
    architecture: str
    variant: str = ""

    @override
    def __str__(self) -> str:
        return "/".join(part for part in (self.os, self.architecture, self.variant) if part)

    @property
    def normalized(self) -> Platform:
        """Return the canonical form: `linux/aarch64/v8` is `linux/arm64`, `arm` is `arm/v7`, `amd64/v1` is `amd64`."""
        architecture, implied = _ARCHITECTURES.get(self.architecture.lower(), (self.architecture.lower(), ""))
        variant = self.variant.lower() or implied
        if architecture == "arm64" and variant in ("8", "v8"):
            variant = ""
        elif architecture == "arm":
            variant = {"": "v7", "5": "v5", "6": "v6", "7": "v7", "8": "v8"}.get(variant, variant)
        elif architecture == "amd64" and variant == "v1":
            variant = ""
        return Platform(os=self.os.lower() or "linux", architecture=architecture, variant=variant)


def parse(text: str, host: Platform) -> Platform:
    """Parse `os[/architecture[/variant]]`, or an architecture alone. Missing parts are the host's.

    Raises:
        Rejected: INVALID, with containerd's message.
    """
    parts = text.strip().split("/")
    for number, part in enumerate(parts):
        if not _COMPONENT.fullmatch(part):
            which = "component" if number else "OS component"
            raise Rejected(Reason.INVALID, f'"{part}" is an invalid {which} of "{text}": invalid argument')
    if len(parts) > 3:
        raise Rejected(Reason.INVALID, f'"{text}": cannot parse platform specifier: invalid argument')
    if len(parts) == 1:
        platform = Platform(os=host.os, architecture=parts[0]).normalized
        if platform.architecture in _KNOWN:
            return platform
        if parts[0].lower() in ("linux", "windows", "darwin", "macos", "freebsd"):
            return Platform(os=parts[0], architecture=host.architecture, variant=host.variant).normalized
        raise Rejected(Reason.INVALID, f'"{text}": unknown operating system or architecture: invalid argument')
    return Platform(os=parts[0], architecture=parts[1], variant=parts[2] if len(parts) == 3 else "").normalized


def fallbacks(platform: Platform) -> tuple[Platform, ...]:
    """Return the platforms whose images run on this one, best first."""
    platform = platform.normalized
    candidates = [platform]
    level = _level(platform.variant)
    if platform.architecture == "amd64":
        candidates += [
            _sibling(platform, "amd64", f"v{lower}" if lower > 1 else "") for lower in range(level - 1, 0, -1)
        ]
    elif platform.architecture == "arm":
        candidates += [_sibling(platform, "arm", f"v{lower}") for lower in range(level - 1, 4, -1)]
    elif platform.architecture == "arm64" and level in (0, 8):
        candidates += [_sibling(platform, "arm", f"v{lower}") for lower in range(8, 4, -1)]
    return tuple(candidates)


def rank(platform: Platform | None, host: Platform) -> int:
    """Return how well an image's platform suits the host: 0 for an exact match, and higher numbers for fallbacks.

    All platforms that cannot run on the host get the same, highest number. So does None.
    """
    runnable = fallbacks(host)
    if platform is None or platform.normalized not in runnable:
        return len(runnable)
    return runnable.index(platform.normalized)


def entry_rank(stated: Platform | None, own: Platform | None, wanted: Platform, *, is_only_entry: bool) -> int:
    """Return how well one image of a multi-platform index suits the wanted platform. Lower is better, and 0 is best.

    Args:
        stated: The platform that the index states for the entry. If it is given, `own` is ignored.
        own: The platform in the image's configuration, if known. It is used only with `is_only_entry`.
        wanted: The platform to choose for.
        is_only_entry: The index has no other image, or there is no index.
    """
    if stated is None and is_only_entry:
        return 0 if own is None else rank(own, wanted)
    return rank(stated, wanted)


def effective_platform(own: Platform, stated: Platform | None) -> Platform:
    """Return an image's platform, with the architecture and the CPU variant of the image's entry in an index.

    `own` comes from the image's configuration, and `stated` from the index. A cross-built image often has the builder's
    architecture in its configuration, and often only the index distinguishes arm/v6 from arm/v7. An entry for another
    operating system is ignored. Source: moby daemon/images/image.go manifestMatchesPlatform.
    """
    if stated is None or stated.normalized.os != own.normalized.os:
        return own
    if stated.architecture == own.architecture and not stated.variant:
        return own
    return msgspec.structs.replace(stated, os=own.os)


def _level(variant: str) -> int:
    """Return 7 for `v7`, and 0 without a level.

    A level of three digits or more also counts as 0, because `fallbacks` makes a candidate for each level below it.
    """
    match = regexp.fullmatch(r"v([0-9]{1,2})", variant)
    return int(match[1]) if match else 0


def _sibling(platform: Platform, architecture: str, variant: str) -> Platform:
    return Platform(os=platform.os, architecture=architecture, variant=variant)
