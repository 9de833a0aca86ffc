"""Makes `/` shared for tests and their engines, as it is on every host with systemd, without changing the machine.

A mount that an engine forgets to separate from the host's shows only there.
"""

from engine.drivers.linux.supervisor import kernel


def enter_namespace() -> None:
    """Move to a new mount namespace whose mounts are shared, but not with the machine. Does nothing without root."""
    try:
        kernel.unshare(kernel.CLONE_NEWNS)
    except PermissionError:
        return
    # In this order: a slave has left the machine's peer groups, and then gets a group of its own.
    for propagation in (kernel.MS_SLAVE, kernel.MS_SHARED):
        kernel.mount(None, b"/", None, propagation | kernel.MS_REC)
