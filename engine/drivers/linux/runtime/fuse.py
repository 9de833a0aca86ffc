"""Aborts the FUSE connections of a container that has its own range of ids.

A process that waits for an answer of its own FUSE server cannot be killed. The container's table of mounts does not say
which connections are its own: it lacks those that are detached or in an inner namespace, and it has those of the host
that are bound into it. But every connection has an owner, the mount's `user_id`, which must be mapped in the user
namespace of the process that mounts. Source: Linux Documentation/filesystems/fuse.rst, "Control filesystem".
"""

import errno
import logging
import os

from engine.aggregates.values.container.id_map import IdRange
from engine.drivers.linux.host import listing
from engine.drivers.linux.supervisor import kernel
from engine.lib.files import closing_fd

_logger = logging.getLogger(__name__)


def abort_connections(uids: IdRange) -> None:
    """Abort the connections whose owner is one of these users of the host. Blocking; errors are only logged."""
    try:
        with closing_fd(kernel.make_filesystem(b"fusectl", [])) as control:  # The host need not have mounted it.
            _abort_owned(f"/proc/self/fd/{control}", uids)
    except OSError as error:
        if error.errno != errno.ENODEV:  # The kernel has no FUSE.
            _logger.warning("cannot abort the FUSE connections of a container: %s", error)


def _abort_owned(control: str, uids: IdRange) -> None:
    def abort_if_owned(connection: str) -> None:
        # The owner is that of the open file, because the number may go to another connection at any time.
        with open(f"{connection}/abort", "wb", buffering=0) as abort:
            if uids.outside <= os.fstat(abort.fileno()).st_uid < uids.outside + uids.size:
                abort.write(b"1")

    listing.read_each(control, abort_if_owned)
