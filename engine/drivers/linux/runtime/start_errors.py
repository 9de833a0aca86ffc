"""Docker's messages and exit codes for a process that could not be started. Clients match them."""

import contextlib
import errno
import os

import msgspec

from engine.drivers.linux.runtime.connection import SupervisorError
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.printable import printable

CREATE_PREFIX = "failed to create task for container: OCI runtime create failed: "
"""Docker's message also names containerd's shim and runc, which are not involved here."""
START_PREFIX = CREATE_PREFIX + "unable to start container process: "
_RUNC_EXEC_PREFIX = "exec failed: unable to start container process: "
"""runc writes this part itself."""
EXEC_PREFIX = "OCI runtime exec failed: " + _RUNC_EXEC_PREFIX
_ERRORS_OF_SHARES = (errno.ESTALE, errno.ENOTCONN, errno.EHOSTDOWN, errno.ETIMEDOUT, errno.EIO)
_ERRORS_OF_SYSTEMD = ("unable to start unit", "unable to set unit properties", "timeout waiting for systemd")
"""How runc reports a failed request to systemd. It gives no error number."""


def start_error(operation: str, prefix: str, failure: SupervisorError) -> DriverError:
    """Convert a failed start to DriverError.

    The exit code and the kind are derived from the runtime's message, as in moby (daemon/errors.go).
    """
    text = failure.message
    code = failure.exit_code
    if text.startswith("runtime log: "):
        text = last_runtime_error(text.removeprefix("runtime log: "))
        prefix = prefix.removesuffix(_RUNC_EXEC_PREFIX)
    else:
        text = printable(text)  # It quotes the image's command and paths, whose line feeds runc escapes too.
    lower = text.lower()
    if "executable file not found" in lower or "no such file or directory" in lower:
        code = 127
    elif "permission denied" in lower:
        code = 126
    elif "is a directory" in lower:
        code = 126
        text += ": permission denied"  # The docker CLI chooses its exit code by these words.
    elif "not a directory" in lower:
        code = 127
        text += (
            ": Are you trying to mount a directory onto a file (or vice-versa)? "
            "Check if the specified host path exists and is the expected type"
        )
    code = code or 128
    kind = ErrorKind.INVALID if code in (126, 127) else ErrorKind.SYSTEM
    # While a disk is late, a volume's subpath is missing, and `-v` creates a directory in the place of a file.
    lacks_mount_source = code == 127 and 'error mounting "' in text
    has_systemd_failed = any(phrase in lower for phrase in _ERRORS_OF_SYSTEMD)
    retriable = lacks_mount_source or has_systemd_failed or failure.errno in _ERRORS_OF_SHARES
    return DriverError(operation, prefix + text, kind=kind, errno=failure.errno, exit_code=code, retriable=retriable)


def not_running(operation: str, container_id: str) -> DriverError:
    return DriverError(operation, f"container {container_id} is not running", kind=ErrorKind.CONFLICT)


def is_exiting(pid: int) -> bool:
    """Return whether a process has ended or is about to. It gives up its root first, and then its namespaces."""
    try:
        os.readlink(f"/proc/{pid}/root")
    except OSError as error:
        return error.errno in (errno.ENOENT, errno.ESRCH)
    return False


def last_runtime_error(log: str) -> str:
    """Return the last message of an external runtime's JSON log, which moby shows, and the errors of CRIU."""
    message = "the OCI runtime gave no reason"
    for line in log.splitlines():
        with contextlib.suppress(msgspec.DecodeError):
            message = msgspec.json.decode(line, type=dict[str, str]).get("msg", message)
    return "; ".join((message, *(line for line in log.splitlines() if line.startswith("Error ("))))
