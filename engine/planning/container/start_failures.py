"""Decides whether a failed start is worth another attempt. Pure."""

from engine.lib.errors import DriverError, ErrorKind, Rejected, ResourceUnavailableError


def is_transient(error: DriverError | Rejected) -> bool:
    """Return whether the cause of a failed start can go away without a change of the container.

    That is so when the host does not provide something: a mount, a port, an address, a device, a plugin, a log or disk
    space. An error with an exit code is about the container's own program instead, and an invalid request is about its
    settings, unless the driver says otherwise.
    """
    if isinstance(error, Rejected):
        return isinstance(error, ResourceUnavailableError)
    return error.retriable or not (error.exit_code or error.kind in (ErrorKind.INVALID, ErrorKind.NOT_IMPLEMENTED))
