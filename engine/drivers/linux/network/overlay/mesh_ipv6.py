"""IPv6 for the routing mesh, on the host and in the namespaces of tasks. On the link thread; raises OSError.

The gateway network has no IPv6, unless its user has given it some. A task that listens on IPv6 gets an address with
which it can answer the mesh's clients, and do nothing else. docs/internals/design/overlay.md gives the reasons.
"""

import contextlib
import errno
import itertools
import socket
from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path

from engine.aggregates.values.network.endpoints import Endpoint
from engine.drivers.linux.network import namespaces
from engine.drivers.linux.network.netlink import links, transport
from engine.drivers.linux.network.overlay.rules import IPV6, RETURN_TABLE, TASK_SUBNET
from engine.drivers.linux.network.overlay.vxlan import UNREACHABLE, route_request, rule_request, transact_unless

_SETTINGS = Path("/proc/sys/net/ipv6/conf")
_GATEWAY = "fe80::1"
_AFTER_MAIN_TABLE = 40000
_SOCKETS_MAX = 16384
"""How many of a task's sockets are read for each protocol."""
_TCP_LISTEN = "0A"


def is_enabled() -> bool:
    """Whether the calling thread's namespace may use IPv6."""
    return _SETTINGS.is_dir() and not _is_set("all/disable_ipv6")


def is_forwarded() -> bool:
    return _is_set("all/forwarding")


def _is_set(setting: str) -> bool:
    return (_SETTINGS / setting).read_text().strip() != "0"


def switch(interface: str, *, on: bool) -> None:
    """Turn IPv6 on or off for the interface.

    Turning IPv6 off removes the interface's addresses and routes.
    """
    prefix = f"net.ipv6.conf.{interface.replace('.', '/')}"
    namespaces.ensure_sysctls({f"{prefix}.accept_ra": "0", f"{prefix}.disable_ipv6": "0" if on else "1"})


def open_bridge(route: socket.socket, bridge: str) -> None:
    """Let the host route to the tasks on a gateway bridge without IPv6 of its own. Idempotent."""
    switch(bridge, on=True)
    index = links.index_of(route, bridge)
    requests = [links.filter_ipv6(index), route_request(TASK_SUBNET, index), links.new_address(index, _GATEWAY, 64)]
    transact_unless(route, requests, errno.EEXIST)


def open_task(endpoint: Endpoint, ports: Collection[str]) -> frozenset[str]:
    """See `Overlays.admit_ipv6`. Call it in the task's namespace."""
    listening = frozenset(_listeners() if is_enabled() else ()).intersection(ports)
    if not listening or endpoint.ipv6_address:
        return listening
    with transport.open_socket(transport.ROUTE) as route:
        task_address = (endpoint.ipv4_address, endpoint.ipv4_prefix_length)
        index = next((index for index, addresses in links.all_addresses(route).items() if task_address in addresses), 0)
        address = IPV6.of_task(endpoint)
        switch(socket.if_indextoname(index), on=True)
        requests = [
            links.new_address(index, address, 128),
            route_request("::/0", index, RETURN_TABLE, _GATEWAY),
            *_reply_rules(address, listening),
        ]
        for request in requests:
            transact_unless(route, [request], errno.EEXIST)
    return listening


def _reply_rules(address: str, ports: Collection[str]) -> Iterator[bytes]:
    """Only replies and ICMP get a route. The task's own connections fail at once, as they did without the address."""
    rule = partial(rule_request, socket.AF_INET6)
    from_task = ("FRA_SRC", address)
    for name, number in (("tcp", socket.IPPROTO_TCP), ("udp", socket.IPPROTO_UDP)):
        protocol = ("FRA_IP_PROTO", number)
        if served := [int(port.partition("/")[0]) for port in ports if port.endswith(name)]:
            replies: links.Attributes = [protocol, ("FRA_SPORT_RANGE", f"{min(served)}:{max(served)}")]
            yield rule(RETURN_TABLE, [from_task, *replies], priority=RETURN_TABLE - 2)
            if name == "udp":  # Its replies have no source address before they are routed.
                yield rule(RETURN_TABLE, replies, priority=_AFTER_MAIN_TABLE)
        yield rule(UNREACHABLE, [from_task, protocol], priority=RETURN_TABLE - 1)
    yield rule(RETURN_TABLE, [from_task])


def _listeners() -> Iterator[str]:
    """Yield the ports that are bound to `::`, as `80/tcp`. Source: Linux, Documentation/networking/proc_net_tcp.rst."""
    for protocol in ("tcp", "udp"):
        with contextlib.suppress(FileNotFoundError), open(f"/proc/thread-self/net/{protocol}6") as table:
            for line in itertools.islice(table, 1, _SOCKETS_MAX):
                _, local, _, state, _ = line.split(maxsplit=4)
                if protocol == "tcp" and state != _TCP_LISTEN:
                    break  # Listeners come first.
                address, _, port = local.partition(":")
                if not int(address, 16) and port != "FFFF":  # No routing rule can name the last port.
                    yield f"{int(port, 16)}/{protocol}"
