"""TLS for connections to log servers. `ssl` is imported only when it is needed, because it takes 3 MB.

The settings (`tls`) are the server's `name`, `verify`, the paths `ca`, `cert` and `key`, each "" for none, and
`host_authorities`, the paths of the files that the host trusts (engine/lib/tls/authorities.py).
"""

import _thread
import select
import socket
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable

    from ..loop import Loop
    from ..protocol.plans import LogPlan
    from .tls_connection import TlsConnection

    Done = Callable[[TlsConnection | None, str], None]
    """Called in the loop with the connection and "", or with None and the reason."""

HANDSHAKE_S = 10.0
_server_locks: dict[str, _thread.LockType] = {}
"""A lock for each server's name. Its handshakes run one at a time, so that it can keep only one processor busy."""


def context(tls: LogPlan) -> ssl.SSLContext:
    """Return a context like go-connections' client configuration.

    It requires TLS 1.2, and trusts the given authority in addition to the system's.

    Raises:
        OSError: A file cannot be loaded. ssl.SSLError is one.
    """
    import ssl

    tls_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls_context.minimum_version = ssl.TLSVersion.TLSv1_2
    tls_context.options |= ssl.OP_NO_RENEGOTIATION  # a second handshake would run inside a read
    if not tls["verify"]:
        tls_context.check_hostname = False
        tls_context.verify_mode = ssl.CERT_NONE
    else:
        tls_context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # The given authority need not be a root.
        for path in tls["host_authorities"]:
            try:
                tls_context.load_verify_locations(path)
            except OSError:  # It is damaged, or has been removed since the container started.
                continue
        if tls["ca"]:
            tls_context.load_verify_locations(tls["ca"])
    if tls["cert"]:
        tls_context.load_cert_chain(tls["cert"], tls["key"] or None)
    return tls_context


def secure(loop: Loop, sock: socket.socket, tls: LogPlan, done: Done) -> None:
    """Take a connected, non-blocking socket, and shake hands. `done` may be called before this function returns."""
    try:
        _Handshake(loop, sock, tls, done).begin()
    except (OSError, RuntimeError) as error:  # the host has no descriptor or no thread left
        sock.close()
        done(None, str(error))


class _Handshake:
    """Runs in a thread, because crafted certificates take OpenSSL up to a minute before it checks any trust."""

    def __init__(self, loop: Loop, sock: socket.socket, tls: LogPlan, done: Done) -> None:
        self._loop = loop
        self._sock = sock
        self._tls = tls
        self._done = done
        self._server_lock = _server_locks.setdefault(tls["name"], _thread.allocate_lock())
        self._deadline = time.monotonic() + HANDSHAKE_S
        self._outcome: tuple[TlsConnection | None, str] = None, "the handshake has failed"

    def begin(self) -> None:
        """Start the thread. After an OSError or a RuntimeError, the sockets are closed with this object."""
        self._duplicate = self._sock.dup()  # the thread may close the original at any time
        self._loop_sock, self._thread_sock = socket.socketpair()  # the thread closes its end when it has finished
        _thread.start_new_thread(self._work, ())
        self._loop.watch(self._loop_sock.fileno(), self._end)
        self._loop.call_later(HANDSHAKE_S, self, self._on_timeout)

    def _on_timeout(self) -> None:
        """Wake the thread, whose time is over."""
        try:
            self._duplicate.shutdown(socket.SHUT_RDWR)
        except OSError:
            return

    def _end(self, events: int) -> None:
        self._loop.cancel(self)
        self._loop.unwatch(self._loop_sock.fileno())
        self._loop_sock.close()
        self._duplicate.close()
        self._done(*self._outcome)

    # ---- in the thread

    def _work(self) -> None:
        try:
            from .tls_connection import TlsConnection

            connection = TlsConnection(self._sock, context(self._tls), self._tls["name"])
            waiting = select.poll()
            while events := self._step(connection):
                waiting.register(connection, events)
                waiting.poll()
            self._outcome = connection, ""
        except (OSError, ValueError, ImportError) as error:  # The copier's user may be unable to read the library.
            self._outcome = None, str(error) if time.monotonic() < self._deadline else "the handshake timed out"
        finally:
            if self._outcome[0] is None:
                self._sock.close()
            self._thread_sock.close()

    def _step(self, connection: TlsConnection) -> int:
        """Return the events to wait for; 0 if the handshake is complete. Raises OSError."""
        remaining_s = self._deadline - time.monotonic()
        if remaining_s <= 0 or not self._server_lock.acquire(timeout=remaining_s):
            raise TimeoutError
        try:
            connection.do_handshake()
        except BlockingIOError:
            return select.POLLOUT if connection.wants_write else select.POLLIN
        finally:
            self._server_lock.release()
        return 0
