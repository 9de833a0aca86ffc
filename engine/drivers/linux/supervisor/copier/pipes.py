"""Keeps a container from blocking the copier through its pipes.

A pipe has one lock, and splice(2) holds it while it waits for a socket. Any process can do that with its own stdout or
stdin, also by accident. Reading, writing and the last close then wait for the lock, in spite of O_NONBLOCK, and no
signal interrupts them.

Input therefore goes through a thread for each pipe. For output that would cost every container two threads, so the loop
reads it, and a watchdog thread takes over the loop if a call is stuck. The stuck thread stays with its pipe.
"""

import _thread
import os
import select
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import NoReturn

    from ..loop import Loop

READ_SIZE = 65536
RETRY_S = 1.0
WATCHDOG_INTERVAL_S = 0.05
"""A call is stuck if the watchdog finds it twice at this distance."""


class _Call:
    """A read or close in progress.

    Attributes:
        fd: The descriptor that is read; -1 for a close.
        relay: The source and destination between which the thread copies, once it has lost the loop.
    """

    __slots__ = ("fd", "relay")

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self.relay: tuple[int, int] | None = None


class Pipes:
    """Reads and closes pipes for a loop, and moves the loop to another thread if a call is stuck.

    A stuck `read` or `close` never returns, so its handler must need nothing after it.

    Args:
        loop: The loop whose handlers make the calls.
        run: Runs that loop.
    """

    def __init__(self, loop: Loop, run: Callable[[], NoReturn]) -> None:
        self._loop = loop
        self._run = run
        self._call: _Call | None = None
        self._loop_thread_id = 0
        self._handover_lock = _thread.allocate_lock()
        self._idle_lock = _thread.allocate_lock()
        """Locked while there was no call since the watchdog's last check, so that an idle copier does not wake up."""

    def run(self) -> NoReturn:
        """Run the loop on this thread, with a watchdog."""
        try:
            self._loop_thread_id = _thread.get_native_id()
            self._start_watchdog()
            self._run()
        except Exception as error:
            self._loop.on_error(error)
            os._exit(1)  # the supervisor starts another copier

    def _start_watchdog(self) -> None:
        try:
            _thread.start_new_thread(self._watchdog, ())
        except RuntimeError:  # the host has no thread left; the output is still copied
            self._loop.call_later(RETRY_S, self, self._start_watchdog)

    def read(self, fd: int, size: int) -> bytes:
        """Like os.read on a non-blocking descriptor."""
        call = self._begin(fd)
        data = b""
        try:
            data = os.read(fd, size)
        finally:
            self._end(call, data)
        return data

    def close(self, fd: int) -> None:
        call = self._begin(-1)
        try:
            os.close(fd)
        finally:
            self._end(call, b"")

    def _begin(self, fd: int) -> _Call:
        call = self._call = _Call(fd)
        if self._idle_lock.locked():
            self._idle_lock.release()
        return call

    def _end(self, call: _Call, data: bytes) -> None:
        with self._handover_lock:
            if self._call is call:
                self._call = None
                return
        if call.relay is not None:
            _relay(*call.relay, data)
        while _thread.get_native_id() == os.getpid():  # the end of the first thread would end the interpreter
            time.sleep(1 << 24)
        _thread.exit()

    def _watchdog(self) -> NoReturn:
        while True:
            call = self._call
            if call is None:
                self._idle_lock.acquire()
            time.sleep(WATCHDOG_INTERVAL_S)
            with self._handover_lock:
                if call is not None and self._call is call and self._take_over(call):
                    break
        self.run()

    def _take_over(self, call: _Call) -> bool:
        """Take the loop from a stuck call.

        Return False if its thread only waits for a processor, or descriptors are short.
        """
        try:
            with open(f"/proc/self/task/{self._loop_thread_id}/stat") as stat:
                if stat.read().rpartition(")")[2].split()[0] != "D":
                    return False
            if call.fd >= 0:
                readable, writable = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
                call.relay = os.dup(call.fd), writable
                self._loop.replace(call.fd, readable)
        except OSError:
            return False
        self._call = None
        return True


def relay_in_thread(fd: int) -> int:
    """Return the non-blocking end of a pipe from which a thread copies to `fd`. The thread closes `fd`."""
    readable, writable = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        _thread.start_new_thread(_relay, (readable, fd, b""))
    except RuntimeError:  # the host has no thread left; the input still works
        os.close(readable)
        os.close(writable)
        return fd
    return writable


def _relay(source: int, destination: int, data: bytes) -> None:
    """Write `data`, then copy between two non-blocking pipes until either ends, and close both."""
    readable = select.poll()
    writable = select.poll()
    readable.register(source, select.POLLIN)
    readable.register(destination, 0)
    writable.register(destination, select.POLLOUT)
    while True:
        try:
            while data and writable.poll():
                data = data[os.write(destination, data) :]
            if destination in dict(readable.poll()) or not (data := os.read(source, READ_SIZE)):
                break
        except BlockingIOError:
            continue
        except OSError:
            break
    os.close(destination)
    os.close(source)
