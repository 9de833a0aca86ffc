"""The engine's errors.

There are three kinds. `Rejected`: a rule refused a command before anything happened. `DriverError`: the kernel, the
disk or a remote host refused during an effect. Anything else is a bug: the task fails, and the log stays consistent.
"""

import contextlib
import enum
import errno
from collections.abc import Iterator


class Reason(enum.Enum):
    """Why a rule refused a command. `engine/api/http/errors.py` maps each reason to Docker's status code."""

    INVALID = "invalid"  # 400
    UNAUTHORIZED = "unauthorized"  # 401
    FORBIDDEN = "forbidden"  # 403
    NOT_FOUND = "not found"  # 404
    CONFLICT = "conflict"  # 409
    NOT_MODIFIED = "not modified"  # 304
    NOT_IMPLEMENTED = "not implemented"  # 501
    UNAVAILABLE = "unavailable"  # 503
    SYSTEM = "system"  # 500


class Rejected(Exception):  # noqa: N818 - "Rejected" is the word of the architecture
    """A rule refused the command. Nothing was appended. The client receives the message, which is in Docker's words."""

    def __init__(self, reason: Reason, message: str) -> None:
        super().__init__(message)
        self.reason = reason
        self.message = message


class NameInUseError(Rejected):
    """Another object of the same kind has the name."""


class AmbiguousPrefixError(Rejected):
    """Several objects have an id that begins with the prefix."""


class UpdateInProgressError(Rejected):
    """The kernel is still applying an earlier update of the container's limits."""


class ResourceUnavailableError(Rejected):
    """A port, a device or another container's namespace is not available now, but may be later."""


class ErrorKind(enum.Enum):
    """The kind of a DriverError; engine/api/http/errors.py maps it to a status code."""

    SYSTEM = "system"  # 500
    INVALID = "invalid"  # 400: the request cannot work on this host
    NOT_FOUND = "not found"  # 404
    CONFLICT = "conflict"  # 409
    FORBIDDEN = "forbidden"  # 403
    UNAUTHORIZED = "unauthorized"  # 401
    UNAVAILABLE = "unavailable"  # 503
    NOT_IMPLEMENTED = "not implemented"  # 501
    DISK_FULL = "disk full"  # 500, as Docker has no code for it


class DriverError(Exception):
    """The kernel, the disk or a remote host refused an operation.

    Attributes:
        operation: What was attempted.
        message: The message for the client, in Docker's words where Docker has them.
        kind: Determines the HTTP status.
        errno: The kernel's error number, or 0.
        retriable: Whether the same call may succeed later without a change.
        retry_after_s: How long the remote host has asked to wait before that; 0 if it has not.
    """

    def __init__(
        self,
        operation: str,
        message: str,
        *,
        kind: ErrorKind = ErrorKind.SYSTEM,
        errno: int = 0,
        retriable: bool = False,
        retry_after_s: float = 0.0,
        exit_code: int = 0,
    ) -> None:
        super().__init__(message)
        self.operation = operation
        self.message = message
        self.kind = kind
        self.errno = errno
        self.retriable = retriable
        self.retry_after_s = retry_after_s
        self.exit_code = exit_code
        """For a failed start: 126 (not executable), 127 (not found), 128 (anything else); otherwise 0."""

    def again(self) -> DriverError:
        """Return a copy to raise in another task. An exception collects the traceback of every task that raises it."""
        return type(self)(
            self.operation,
            self.message,
            kind=self.kind,
            errno=self.errno,
            retriable=self.retriable,
            retry_after_s=self.retry_after_s,
            exit_code=self.exit_code,
        )


class AuthenticationError(DriverError):
    """A registry's challenge cannot be answered: the client sent no password, or the token server has refused."""


class PullDeniedError(DriverError):
    """A registry has denied a pull. Clients get "not found" as from Docker, but the image may only need a login."""


class StuckError(DriverError):
    """A step has failed for a minute. The engine goes on trying it, but nobody should wait for that."""


class MissingDiskError(DriverError):
    """A folder of the data root is not on the disk on which the engine knows it."""


class LogDamaged(DriverError):  # noqa: N818 - it says what the log is
    """The log does not hold what was written to it, so nothing may be appended."""


_NOT_ALLOWED = "if the engine runs in a container or an LXC guest, that must be privileged or allow nesting"
_NOT_BUILT_IN = "the kernel lacks a feature: load its module, or use the distribution's kernel"
_HOST_REMEDIES = {
    **dict.fromkeys((errno.ENOSPC, errno.EDQUOT), "free some space on that disk"),
    errno.EMFILE: "raise the engine's limit on open files (LimitNOFILE in its unit)",
    errno.ENFILE: "raise the sysctl fs.file-max",
    **dict.fromkeys((errno.EPERM, errno.EACCES, errno.EROFS), _NOT_ALLOWED),
    **dict.fromkeys(
        (errno.ENOSYS, errno.ENODEV, errno.EOPNOTSUPP, errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT), _NOT_BUILT_IN
    ),
}


def describe_unexpected(error: BaseException) -> str:
    """Return the client's message for an error that no driver has explained. It is a bug unless the host refused."""
    if isinstance(error, OSError) and error.errno in _HOST_REMEDIES:
        path = f"{error.filename}: " if error.filename else ""
        return f"the host refused: {path}{(error.strerror or '').lower()}; {_HOST_REMEDIES[error.errno]}"
    return f"internal error: {error!r}"


@contextlib.contextmanager
def prefixed(prefix: str, kind: type[Rejected] = Rejected) -> Iterator[None]:
    """Put a text before the message if the block raises a refusal of this kind. Its type and reason stay."""
    try:
        yield
    except kind as error:
        error.message = prefix + error.message
        error.args = (error.message,)
        raise


@contextlib.contextmanager
def ungrouped() -> Iterator[None]:
    """Unwrap the first DriverError from the exception group that a nursery raises.

    A group with any other error is raised unchanged. If the block was cancelled at the same moment, only the
    cancellation is raised.
    """
    try:
        yield
    except BaseExceptionGroup as group:
        _, others = group.split(DriverError)
        if others is not None and others.subgroup(Exception) is None:
            raise others from None
        if others is not None:
            raise
        raise first_of(group) from group


def first_of(error: BaseException) -> BaseException:
    """Return the first exception in nested groups."""
    return first_of(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error


def most_relevant_error(error: BaseException) -> BaseException:
    """Return the most relevant error of a group: DriverError or Rejected, then a bug, then a cancellation."""
    if not isinstance(error, BaseExceptionGroup):
        return error
    leaves = [most_relevant_error(inner) for inner in error.exceptions]
    for kinds in ((DriverError, Rejected), (Exception,)):
        for leaf in leaves:
            if isinstance(leaf, kinds):
                return leaf
    return leaves[0]
