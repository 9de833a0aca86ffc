"""What a daemon finds on its host: routes, the IPv6 setting, and files that containers can mount."""

import shutil

from engine.drivers.linux.network.kernel import has_ipv6
from tests.support.engine import Daemon

_PRIVATE_RANGES = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16")
_GATEWAY = "198.51.100.1"
_LINK = "uplink"
_IPV6_SWITCH = "/proc/sys/net/ipv6/conf/all/disable_ipv6"

ROUTES = {
    "none": [],
    "full tunnel": [f"{half} via {_GATEWAY}" for half in ("0.0.0.0/1", "128.0.0.0/1")],
    "split tunnel": [f"{subnet} via {_GATEWAY}" for subnet in _PRIVATE_RANGES],
    "tunnel without gateway": list(_PRIVATE_RANGES),
    "office": ["172.18.0.0/16", "192.168.1.0/24"],
}
"""Routing tables, as arguments of `ip route add`."""


def set_routes(daemon: Daemon, table: str) -> None:
    """Replace the host's routes with a table of ROUTES."""
    daemon.in_namespace("ip", "link", "delete", _LINK, check=False)
    if not ROUTES[table]:
        return
    for command in (
        f"link add {_LINK} up type veth peer name {_LINK}-far",
        f"link set {_LINK}-far up",
        f"address add 198.51.100.2/24 dev {_LINK}",
        *(f"route add {route} dev {_LINK}" for route in ROUTES[table]),
    ):
        daemon.in_namespace("ip", *command.split())


def set_ipv6(daemon: Daemon, is_enabled: bool) -> None:
    """Turn IPv6 on or off. A change restarts the daemon, because dockerd looks only once."""
    value = "0" if is_enabled else "1"
    if has_ipv6() and daemon.in_namespace("cat", _IPV6_SWITCH).stdout.strip() != value:
        daemon.in_namespace("sh", "-c", f"echo {value} > {_IPV6_SWITCH}")
        daemon.restart()


def reset(daemon: Daemon) -> None:
    """Make the host a plain one with `<root>/host/folder/file`. The daemon must have no containers."""
    set_routes(daemon, "none")
    set_ipv6(daemon, is_enabled=True)
    shutil.rmtree(daemon.root / "host", ignore_errors=True)
    (daemon.root / "host/folder").mkdir(parents=True)
    (daemon.root / "host/folder/file").write_text("of the host")


def files(daemon: Daemon) -> dict[str, str]:
    """Return the type and mode of each path below `<root>/host`."""
    folder = daemon.root / "host"
    return {str(path.relative_to(folder)): f"{path.lstat().st_mode:o}" for path in folder.rglob("*")}
