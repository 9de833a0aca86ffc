"""Handles the names of kernel parameters (sysctls), such as `net.ipv4.ip_forward`.

As in sysctl(8), the parts of a name are separated by dots or by slashes. Whichever comes first is the separator.
"""

from collections.abc import Mapping

from engine.lib.errors import Reason, Rejected

NETWORK_SYSCTL = "net."
"""The prefix of the parameters that belong to a network namespace."""
_SWAP = str.maketrans("./", "/.")


def dotted(name: str) -> str:
    """Return a sysctl name with dots as separators.

    For example, `net/ipv4/conf/eth0.100/forwarding` becomes `net.ipv4.conf.eth0/100.forwarding`.
    """
    first = next((character for character in name if character in "./"), ".")
    return name if first == "." else name.translate(_SWAP)


def sysctl_path(name: str) -> str:
    """Convert `net.ipv4.conf.eth0/100.forwarding` to `/proc/sys/net/ipv4/conf/eth0.100/forwarding`.

    Raises:
        Rejected: INVALID if the path would have an empty, `.` or `..` component. For example,
            `net.//.kernel.core_pattern` would become `net/../kernel/core_pattern`, which is a setting of the host.
    """
    path = name.translate(_SWAP)
    if any(part in ("", ".", "..") for part in path.split("/")):
        raise Rejected(Reason.INVALID, f'sysctl "{name}" is not the name of a kernel parameter')
    return f"/proc/sys/{path}"


def has_ipv6(sysctls: Mapping[str, str] | None) -> bool:
    """Return whether a container's sysctls leave IPv6 enabled in its network namespace.

    IPv6 is off if `disable_ipv6` is set for `all` or for `lo`. Source: moby, which checks `lo`.
    """
    values = {dotted(name): value.strip() for name, value in (sysctls or {}).items()}
    switches = ("net.ipv6.conf.all.disable_ipv6", "net.ipv6.conf.lo.disable_ipv6")
    return all(values.get(name, "0") == "0" for name in switches)
