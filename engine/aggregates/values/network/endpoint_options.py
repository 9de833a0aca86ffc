"""Docker's driver options for the interface of one endpoint: its name and its sysctls.

Source: moby daemon/libnetwork/netlabel (Ifname, EndpointSysctls), daemon/container_operations.go.
"""

from collections.abc import Mapping

from engine.aggregates.values.container.sysctls import has_ipv6, sysctl_path
from engine.lib.errors import Reason, Rejected

IFNAME = "com.docker.network.endpoint.ifname"
SYSCTLS = "com.docker.network.endpoint.sysctls"
PREFIX = "com.docker.network.container_iface_prefix"
"""An option of a network: the prefix of interface names that the user did not choose."""
DEFAULT_PREFIX = "eth"
_FAMILIES = ("ipv4", "ipv6", "mpls")
_PLACEHOLDERS = ("IFNAME", "ifname")
_NAME_LENGTH_MAX = 15


def check(options: Mapping[str, str] | None) -> None:
    """Check an endpoint's driver options. Raises Rejected(INVALID) with moby's message."""
    values = options or {}
    settings = values[SYSCTLS].split(",") if SYSCTLS in values else []
    errors = [_malformed_message(setting) for setting in settings if not _is_well_formed(setting)]
    name = values.get(IFNAME, "")
    if len(name) > _NAME_LENGTH_MAX or "/" in name or any(character.isspace() for character in name):
        errors.append(f"invalid interface name {name!r}")
    if errors:
        raise Rejected(Reason.INVALID, "invalid endpoint settings:\n" + "\n".join(errors))


def _is_well_formed(text: str) -> bool:
    parts = text.split(".", 4)
    if len(parts) != 5 or parts[1] not in _FAMILIES or parts[3] not in _PLACEHOLDERS or "=" not in parts[4]:
        return False
    sysctl_path(text.partition("=")[0])
    return True


def _malformed_message(text: str) -> str:
    return (
        f"unrecognised network interface sysctl '{text}'; represent 'net.X.Y.ethN.Z=V' as 'net.X.Y.IFNAME.Z=V', "
        "'X' must be 'ipv4', 'ipv6' or 'mpls'"
    )


def interface_name(options: Mapping[str, str] | None) -> str:
    """Return the requested interface name, or ""."""
    return (options or {}).get(IFNAME, "")


def sysctls(options: Mapping[str, str] | None) -> Mapping[str, str]:
    """Return the sysctls that an endpoint's driver options set, as values by name.

    The names have the placeholder `IFNAME` for the interface, as in `net.ipv4.conf.IFNAME.log_martians`.
    """
    values = {}
    for setting in filter(None, (options or {}).get(SYSCTLS, "").split(",")):
        name, _, value = setting.partition("=")
        parts = name.split(".", 4)
        values[".".join((*parts[:3], _PLACEHOLDERS[0], parts[4]))] = value
    return values


def wants_ipv6(options: Mapping[str, str] | None, container_sysctls: Mapping[str, str] | None) -> bool:
    """Whether IPv6 stays enabled on a container's network interface.

    It can be disabled by a sysctl in the endpoint's driver options, or by a sysctl of the container.
    """
    return has_ipv6(container_sysctls) and sysctls(options).get("net.ipv6.conf.IFNAME.disable_ipv6", "0").strip() == "0"


def of_interface(values: Mapping[str, str], interface: str) -> dict[str, str]:
    """Replace the placeholder `IFNAME` in sysctl names by the name of a network interface.

    Dots in the interface's name become slashes, so `eth0.100` gives `net.ipv4.conf.eth0/100.forwarding`.
    """
    escaped = interface.replace(".", "/")
    return {name.replace(f".{_PLACEHOLDERS[0]}.", f".{escaped}.", 1): value for name, value in values.items()}
