"""Converts OSError to DriverError."""

import errno
from collections.abc import Iterator
from contextlib import contextmanager

from engine.lib.errors import DriverError, ErrorKind

_ERROR_KINDS = {
    errno.ENOSPC: ErrorKind.DISK_FULL,
    errno.EDQUOT: ErrorKind.DISK_FULL,
    errno.ENOENT: ErrorKind.NOT_FOUND,
    errno.EACCES: ErrorKind.FORBIDDEN,
    errno.EROFS: ErrorKind.FORBIDDEN,
}


@contextmanager
def as_driver_error(operation: str) -> Iterator[None]:
    """Raise DriverError for an OSError in the block."""
    try:
        yield
    except OSError as error:
        number = error.errno or 0
        path = f" {error.filename}" if error.filename else ""
        message = f"{operation}{path}: {(error.strerror or str(error)).lower()}"
        retriable = number in (errno.ENOSPC, errno.EDQUOT, errno.EINTR, errno.EAGAIN, errno.EBUSY)
        raise DriverError(
            operation, message, kind=_ERROR_KINDS.get(number, ErrorKind.SYSTEM), errno=number, retriable=retriable
        ) from error
