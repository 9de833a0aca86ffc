"""`python -S -E -I .../supervisor/__main__.py <exec-root> <data-root>`: becomes a daemon, then the supervisor.

Its stdin has its build and the sandbox of the copier. The command returns 0 when a supervisor listens on
`<exec-root>/supervisor.sock`, either this one or one that was running already (a lock file decides). After an earlier
error it returns 1 with a message on stderr; 2 if it was killed before it could report.
"""

import sys

if __name__ == "__main__":
    # Its children enter containers, where nothing may be imported. The standard library has lazy imports too.
    sys.set_lazy_imports_filter(lambda *_: False)

import faulthandler
import fcntl
import gc
import os
import socket

TYPE_CHECKING = False
if TYPE_CHECKING:
    from .server.server import Supervisor


def main(exec_root: str, data_root: str) -> None:
    os.makedirs(exec_root, 0o711, exist_ok=True)
    os.makedirs(data_root + "/supervisor/exits", 0o700, exist_ok=True)
    status_reader, status_writer = os.pipe2(os.O_CLOEXEC)
    if os.fork():
        os.close(status_writer)
        status = os.read(status_reader, 4096)
        if status != b"ready":
            sys.stderr.write(status.decode(errors="replace") or "the supervisor did not start\n")
        os._exit(0 if status == b"ready" else 1 if status else 2)
    os.setsid()
    if os.fork():
        os._exit(0)
    os.close(status_reader)
    try:
        supervisor = prepare(exec_root, data_root, status_writer)
    except BaseException as error:
        os.write(status_writer, f"{type(error).__name__}: {error}\n".encode())
        os._exit(1)
    try:
        os.write(status_writer, b"ready")
    except BrokenPipeError:
        pass  # the process that waited was killed; the next one finds this supervisor running
    finally:
        os.close(status_writer)
    try:
        supervisor.run()
    except BaseException:
        sys.excepthook(*sys.exc_info())  # goes to supervisor.log
    os._exit(0)


def prepare(exec_root: str, data_root: str, status_writer: int) -> Supervisor:
    """Do everything that can fail at the start. Exits if another supervisor is running."""
    lock = os.open(exec_root + "/supervisor.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.write(status_writer, b"ready")
        os._exit(0)
    # As a script, this package is found in its parent directory, not as a part of `engine`.
    from supervisor import kernel  # type: ignore[import-not-found] # only there at run time
    from supervisor.protocol import wire  # type: ignore[import-not-found]
    from supervisor.server import server  # type: ignore[import-not-found]

    build, copier_sandbox = wire.decode(sys.stdin.buffer.read())
    path = exec_root + "/supervisor.sock"
    if os.path.exists(path):
        os.unlink(path)
    with open("/proc/self/comm", "w") as comm:
        comm.write("supervisor")  # otherwise the name would be the number of the descriptor that was executed
    os.umask(0o077)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(path)
    listener.listen(16)
    os.umask(0o022)
    os.chdir("/")
    kernel.prctl(kernel.PR_SET_CHILD_SUBREAPER, 1)
    _redirect_stdio(exec_root + "/supervisor.log")
    faulthandler.enable()  # The copier inherits it.
    supervisor: Supervisor = server.Supervisor(listener, exec_root, data_root, copier_sandbox, build)
    supervisor.prepare()
    gc.collect()
    gc.freeze()
    gc.disable()
    return supervisor


def _redirect_stdio(log: str) -> None:
    """Read stdin from /dev/null, and write error messages to a log file."""
    null = os.open("/dev/null", os.O_RDONLY)
    out = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    for number, fd in enumerate((null, out, out)):
        os.dup2(fd, number)
        os.set_inheritable(number, True)
    os.close(null)
    os.close(out)


if __name__ == "__main__":
    sys.path.append(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    if sys.argv[1] == "--child":
        from supervisor.init import fresh  # type: ignore[import-not-found]

        fresh.main(int(sys.argv[2]))
    main(sys.argv[1], sys.argv[2])
