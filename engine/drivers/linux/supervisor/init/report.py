"""How the supervisor learns what became of a child until it executes its program.

A process of the container that may trace others can take over everything that a child has inside its pid namespace. So
the child has nothing there that could mislead or block the supervisor:

- The *socket* brings the child its instructions, and hangs up when the child executes its program or ends. The child
  may send a terminal through it, and shuts that direction down before it can be seen. A descriptor from a container
  could block the supervisor in close(2).
- The *note* is a text in shared memory, which the supervisor reads after the hang-up. A false one concerns only this
  process.
- The *pid* of a process that a helper forks is written by the kernel, to memory that the new process does not inherit.
"""

import ctypes
import os
import select
import socket
import sys

from .. import kernel

NOTE_BYTES, PID_BYTES = 16 << 10, 4

ChildFds = tuple[int, int, int]
"""The child's descriptors: socket, note and pid."""


class Note:
    """What a child has written to its note.

    Attributes:
        kind: `ready` (only exec was left), `error`, `withdrawn` (its gate will not open), or anything else if the
            child did not get that far.
        message: The error's text.
        exit_code: The exit code, 0 to 255.
        errno: The error number, 0 to 255.
    """

    __slots__ = ("errno", "exit_code", "kind", "message")

    def __init__(self, data: bytes) -> None:
        fields = data.partition(b"\0")[0].decode(errors="replace").split(" ", 3)
        self.kind, exit_code, error_number, self.message = (*fields, "", "", "")[:4]
        self.exit_code, self.errno = (
            int(text[:3]) & 0xFF if text.isdecimal() else 0 for text in (exit_code, error_number)
        )


def note(kind: str, message: str = "", exit_code: int = 0, error_number: int = 0) -> bytes:
    return f"{kind} {exit_code} {error_number} {message}".encode(errors="replace")[: NOTE_BYTES - 1] + b"\0"


class Report:
    """The supervisor's side. `with Report() as report:` surrounds the fork, and closes everything if that fails."""

    def __enter__(self) -> Report:
        self.sock, self._child_sock = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._memory: list[int] = []
        try:
            for size in (NOTE_BYTES, PID_BYTES):
                self._memory.append(kernel.memfd_create("report"))
                os.ftruncate(self._memory[-1], size)
        except OSError:
            self.close()
            raise
        return self

    def __exit__(self, exception_type: object, *_: object) -> None:
        self._child_sock.close()
        self.sock.setblocking(False)
        if exception_type is not None:
            self.close()

    @property
    def child_fds(self) -> ChildFds:
        return self._child_sock.fileno(), self._memory[0], self._memory[1]

    def note(self) -> Note:
        return Note(os.pread(self._memory[0], NOTE_BYTES, 0))

    def pid(self) -> int:
        """Return the pid of the process that the child has forked; 0 if there is none yet."""
        return int.from_bytes(os.pread(self._memory[1], PID_BYTES, 0), sys.byteorder)

    def terminal(self) -> int:
        """Return the master of the child's terminal; -1 if it has sent none."""
        try:
            master = socket.recv_fds(self.sock, 1, 1)[1][0]
        except OSError, IndexError:
            return -1
        os.set_inheritable(master, False)
        return master

    def close(self) -> None:
        self.sock.close()
        self._child_sock.close()
        while self._memory:
            os.close(self._memory.pop())


class Reporter:
    """The child's side. It needs only the socket's descriptor afterwards."""

    def __init__(self, fds: ChildFds) -> None:
        self.sock = socket.socket(fileno=fds[0])
        self._note = kernel.map_shared(fds[1], NOTE_BYTES)
        self.pid_address = kernel.map_shared(fds[2], PID_BYTES, inherited=False)

    def write(self, kind: str, message: str = "", exit_code: int = 0, error_number: int = 0) -> None:
        text = note(kind, message, exit_code, error_number)
        ctypes.memmove(self._note, text, len(text))

    def fail(self, message: str, exit_code: int, error_number: int) -> None:
        """Note the first error. A process and its builder share the note, and one's error causes the other's."""
        if not ctypes.string_at(self._note).startswith(b"error"):
            self.write("error", message, exit_code, error_number)

    def is_supervisor_waiting(self) -> bool:
        """Whether the supervisor still waits for this child."""
        watch = select.poll()
        watch.register(self.sock, 0)
        return not watch.poll(0)
