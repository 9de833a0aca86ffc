"""TLS for connections to log servers. `ssl` is imported only when it is needed, because it takes 3 MB.

tls: `name` (of the server), `verify`, `ca`, `cert`, `key` (paths, "" for none).
"""

from __future__ import annotations

import _thread
import os

TYPE_CHECKING = False
if TYPE_CHECKING:
    import socket
    import ssl
    from collections.abc import Callable

    from ..loop import Loop
    from ..plans import LogPlan

HANDSHAKE_S = 10.0


def context(tls: LogPlan) -> ssl.SSLContext:
    """Return a context like go-connections' client configuration: TLS 1.2 at least, and the given authority in addition
    to the system's. Raises OSError (ssl.SSLError is one)."""
    import ssl

    made = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    made.minimum_version = ssl.TLSVersion.TLSv1_2
    made.options |= ssl.OP_NO_RENEGOTIATION  # a second handshake would run inside a read
    if not tls["verify"]:
        made.check_hostname = False
        made.verify_mode = ssl.CERT_NONE
    else:
        made.load_default_certs()
        if tls["ca"]:
            made.load_verify_locations(tls["ca"])
    if tls["cert"]:
        made.load_cert_chain(tls["cert"], tls["key"] or None)
    return made


def secure(loop: Loop, sock: socket.socket, tls: LogPlan, done: Callable[[socket.socket | None, str], None]) -> None:
    """Take a connected socket, and call done(non-blocking socket with TLS, "") or done(None, reason) in the loop,
    possibly before this function returns.

    A thread shakes hands, because crafted certificates take OpenSSL up to a minute before it checks any trust.
    """
    outcome: tuple[socket.socket | None, str] = None, "the handshake could not be tried"

    def work() -> None:
        nonlocal outcome
        try:
            outcome = _shake_hands(sock, tls), ""
        except (OSError, ValueError) as error:
            outcome = None, str(error)
        finally:
            sock.close()  # does nothing if TLS has taken it over
            os.eventfd_write(finished, 1)

    def ended(events: int) -> None:
        loop.unwatch(finished)
        os.close(finished)
        done(*outcome)

    finished = -1
    try:
        finished = os.eventfd(0)
        _thread.start_new_thread(work, ())
    except (OSError, RuntimeError):  # the host has no descriptor or no thread left
        sock.close()
        if finished >= 0:
            os.close(finished)
        done(*outcome)
    else:
        loop.watch(finished, ended)


def _shake_hands(sock: socket.socket, tls: LogPlan) -> socket.socket:
    sock.settimeout(HANDSHAKE_S)
    secured = context(tls).wrap_socket(sock, server_hostname=tls["name"])
    secured.setblocking(False)
    return secured
