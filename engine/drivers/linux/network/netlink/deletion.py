"""Deletes links without waiting until the kernel has freed them.

The kernel acknowledges RTM_DELLINK when the last reference is released: after an RCU grace period and a barrier, about
20 ms for a veth and 40 ms for a bridge. Long before that, the link is removed from all tables: it has no name and no
address, and transfers nothing. The requesting thread does the rest inside its system call, so that even a killed engine
leaves no half-deleted link.

Owns: threads that wait instead of the caller. Does not know: the purpose of the links.
"""

import socket
import time
from concurrent.futures import ThreadPoolExecutor

from engine.drivers.linux.network.netlink import links, transport

AT_ONCE = 4
"""The number of deletions that are completed in the background; the caller waits for further ones."""
_POLL_S = 0.0002


class LinkDeletions:
    """Deletes links in background threads, which stay in the network namespace of the one thread that calls it."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(AT_ONCE, thread_name_prefix="network-deletions")

    def close(self) -> None:
        """Wait until all deletions are complete."""
        self._threads.shutdown()

    def delete(self, name: str) -> None:
        """Return when the link can no longer be found. Idempotent. Raises OSError."""
        try:
            index = socket.if_nametoindex(name)
        except OSError:
            return
        self.delete_at(index)

    def delete_at(self, index: int) -> None:
        """Delete a link by its index; see `delete`."""
        deletion = self._threads.submit(_delete, index)
        while not deletion.done() and _exists(index):
            time.sleep(_POLL_S)
        if deletion.done():
            deletion.result()


def _delete(index: int) -> None:
    with transport.open_socket(transport.ROUTE) as route:
        try:
            transport.transact(route, [links.delete_link_at(index)])
        except transport.NetlinkError:
            if _exists(index):
                raise


def _exists(index: int) -> bool:
    """Query without the RTNL lock, which the deletion holds."""
    try:
        socket.if_indextoname(index)
    except OSError:
        return False
    return True
