"""The steps of a log that need the host's files or network. The supervisor performs them for the confined copier.

Steps that can take long run in a child process (helper_process.py).
"""

import fcntl
import os
import zlib

from .. import kernel
from ..helper_process import in_helper_process
from .dial import dial

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..loop import Loop
    from ..protocol.plans import LogPlan

    Done = Callable[[str, list[int]], None]
    """Gets "" and the resulting descriptors, or the reason of a failure and none."""

TLS_FILES = ("ca", "cert", "key")
TLS_FILE_BYTES_MAX = 4 << 20
FLAGS = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
MODE = 0o640
SUFFIXES = ("", ".gz")
LOCK_RETRY_S = 0.02


def open_log(path: str) -> int:
    """Open the current file; creates it with its directory if necessary. Raises OSError."""
    try:
        return os.open(path, FLAGS, MODE)
    except FileNotFoundError:
        os.makedirs(os.path.dirname(path), 0o700, exist_ok=True)
        return os.open(path, FLAGS, MODE)


def open_cache(log: LogPlan) -> tuple[int, ...]:
    """Open the cache of a log that goes to a server. Without one, or after an error, the result is empty."""
    try:
        return (open_log(log["cache"]["path"]),) if log.get("cache") else ()
    except OSError:
        return ()  # A full disk must not keep the output from the server.


def perform(loop: Loop, log: LogPlan, action: str, done: Done) -> None:
    """Perform one step, and call `done`, possibly before this function returns.

    Args:
        loop: Waits for child processes.
        log: The plan of the log.
        action: `rotate` gives the next file, `compress` compresses the previous one, `connect` gives a connection to
            the server, and `read_tls_files` gives a copy in memory of each of the TLS_FILES that the plan names.
        done: Gets the result.
    """
    file = log.get("cache") or log

    def on_result(error: str | None, fds: list[int]) -> None:
        done("it could not be tried" if error is None else error, fds)

    match action:
        case "rotate":
            _rotate(loop, file, done)
        case "compress":
            in_helper_process(loop, lambda: _compress(file["path"] + ".1"), on_result)
        case "connect":
            dial(loop, log["server"], lambda fd, error: done(error, [fd] if fd >= 0 else []))
        case "read_tls_files":
            in_helper_process(loop, lambda: _read_tls_files(log["server"]["tls"]), on_result)
        case _:
            done("the action is not known", [])


def _lock_folder(path: str, flags: int = 0) -> int:
    """Return a descriptor that holds the lock on the names of a log's files. Raises OSError.

    A compression can outlast the run that asked for it, so the next run's writer does not know of it.
    """
    fd = os.open(os.path.dirname(path), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | flags)
    except OSError:
        os.close(fd)
        raise
    return fd


def _rotate(loop: Loop, file: LogPlan, done: Done) -> None:
    try:
        lock = _lock_folder(file["path"], fcntl.LOCK_NB)
        try:
            _shift_files(file["path"], file["max_files"])
            fd = os.open(file["path"], FLAGS, MODE)
        finally:
            os.close(lock)
    except BlockingIOError:
        loop.call_later(LOCK_RETRY_S, done, lambda: _rotate(loop, file, done))
    except OSError as error:
        done(str(error), [])
    else:
        done("", [fd])


def _shift_files(path: str, max_files: int) -> None:
    """Give each file the next number. Any of them may be uncompressed, because a compression can fail."""
    folder, name = os.path.split(path)
    present = set(os.listdir(folder))
    if name not in present:
        return  # Somebody has deleted it, to free space.
    if max_files < 2:
        os.unlink(path)  # A truncation would take the last lines from those who follow the file.
        return

    def suffixes(number: int) -> list[str]:
        return [suffix for suffix in SUFFIXES if f"{name}.{number}{suffix}" in present]

    last = 1
    while last < max_files - 1 and suffixes(last):
        last += 1
    for suffix in suffixes(last):
        os.unlink(f"{path}.{last}{suffix}")
    for number in range(last - 1, 0, -1):
        for suffix in suffixes(number):
            os.rename(f"{path}.{number}{suffix}", f"{path}.{number + 1}{suffix}")
    os.rename(path, f"{path}.1")


def _compress(path: str) -> tuple[str, tuple[int, ...]]:
    _lock_folder(path)  # until this helper process exits
    compressor = zlib.compressobj(wbits=31)
    try:
        with open(path, "rb") as source, open(path + ".gz.new", "wb") as target:
            os.fchmod(target.fileno(), MODE)
            while chunk := source.read(1 << 18):
                target.write(compressor.compress(chunk))
            target.write(compressor.flush())
        os.rename(path + ".gz.new", path + ".gz")
    except OSError as error:
        if os.path.exists(path + ".gz.new"):
            os.unlink(path + ".gz.new")  # It may have filled the disk.
        return str(error), ()
    os.unlink(path)
    return "", ()


def _read_tls_files(tls: LogPlan) -> tuple[str, tuple[int, ...]]:
    copies = []
    try:
        for path in filter(None, map(tls.get, TLS_FILES)):
            copies.append(kernel.memfd_create("tls"))
            with open(path, "rb") as source, open(copies[-1], "wb", closefd=False) as copy:
                copy.write(source.read(TLS_FILE_BYTES_MAX))
    except OSError as error:
        return str(error), ()
    return "", tuple(copies)
