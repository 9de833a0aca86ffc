"""Requests to a server that a container's creator has named, with limits: all containers share the shipper."""

import contextlib
import functools
import socket
import ssl
import threading
import urllib.request
from collections.abc import Mapping

import httpcore
import httpx

from engine.drivers.linux.logging.shipper.destination import CONNECT_S, DEADLINE_S, DestinationError
from engine.lib.printable import without_password
from engine.lib.tls.contexts import client_context

ANSWER_BYTES_MAX = 1 << 16
host_context = functools.cache(client_context)


class BoundedHttp:
    """One HTTP connection with limits on time and size.

    Args:
        authority: A file of CA certificates that replaces the host's.
        name: The name in the server's certificate, if not that of the URL.
        verifies: Whether the certificate is checked.
    """

    def __init__(self, authority: str | None = None, name: str | None = None, *, verifies: bool = True) -> None:
        trusted = client_context(authority) if authority else host_context()
        self._client = httpx.Client(
            verify=verifies and trusted,
            mounts=_tls_proxies(verifies and trusted),
            timeout=httpx.Timeout(DEADLINE_S, connect=CONNECT_S),
            headers={"Accept-Encoding": "identity"},
        )
        self._name = name
        self._is_late = False
        self._socket: socket.socket | None = None

    def request(self, method: str, url: str, body: bytes, headers: Mapping[str, str]) -> tuple[httpx.Response, bytes]:
        """Return the response and the beginning of its body. Raises DestinationError."""
        extensions = {"sni_hostname": self._name, "trace": self._trace}
        timer = threading.Timer(DEADLINE_S, self._abort)  # httpx limits only the time between two bytes.
        self._is_late = False
        timer.start()
        try:
            with self._client.stream(method, url, content=body, headers=headers, extensions=extensions) as response:
                return response, next(response.iter_raw(ANSWER_BYTES_MAX), b"")
        except httpx.HTTPError as error:
            raise DestinationError(f"{method} {without_password(url)}: {error}") from error
        finally:
            timer.cancel()

    def close(self) -> None:
        self._client.close()
        if self._socket is not None:
            self._socket.close()

    def _trace(self, step: str, facts: Mapping[str, httpcore.NetworkStream]) -> None:
        if step.endswith("connect_tcp.complete"):
            if self._socket is not None:
                self._socket.close()
            self._socket = facts["return_value"].get_extra_info("socket").dup()  # TLS takes the original over.
            # What the kernel has buffered is still parsed after the deadline, and megabytes of it take a minute.
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, ANSWER_BYTES_MAX)
        if self._is_late:
            self._abort()

    def _abort(self) -> None:
        self._is_late = True
        if self._socket is not None:
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)


def _tls_proxies(verify: ssl.SSLContext | bool) -> dict[str, httpx.BaseTransport]:
    """Return transports for the environment's `https://` proxies, which httpx would check against its own list."""
    proxies = urllib.request.getproxies()
    if "*" in map(str.strip, proxies.get("no", "").split(",")):
        return {}
    return {
        f"{scheme}://": httpx.HTTPTransport(verify, proxy=httpx.Proxy(url, ssl_context=host_context()))
        for scheme in ("http", "https", "all")
        if (url := proxies.get(scheme, "")).startswith("https://")
    }
