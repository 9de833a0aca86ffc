"""HTTP for registries: one client per host and trust, redirects that do not leak secrets, limited response bodies.

Redirects are followed here and not by httpx, for two reasons: a registry redirects readers of blobs to storage hosts,
which must not receive its Authorization header; and a form with a password must never be redirected.

The requests of all users share these clients, so a client remembers nothing that a server sends: no cookies.
"""

import os
import socket
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from http.cookiejar import CookieJar
from typing import NamedTuple, override

import httpx
import trio

from engine.drivers.interfaces.egress import Guard
from engine.drivers.registry.hosts import Hosts
from engine.drivers.registry.policy import (
    Endpoint,
    RegistryPolicy,
    TlsSettings,
    apply_settings,
    has_copied_clients,
    insecure_ranges,
    is_insecure,
    load_certificates,
    tls_context,
    trust_state,
)
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.sockets.http_backend import Subnet
from engine.lib.sockets.http_transport import HttpTransport
from engine.lib.sockets.proxy_rules import proxy_for

ERROR_BYTES_MAX = 64 << 10
_REDIRECTS_MAX = 10
_REDIRECTS = frozenset({301, 302, 303, 307, 308})
_REDIRECTS_OF_WRITES = frozenset({307, 308})
"""These keep the method and the body. Go's client, which Docker uses, follows them if it can send the body again."""
SILENCE_S = 60.0
"""A read without data for this long counts as broken and is repeated (moby waits without limit)."""
_CONNECT_S = 30.0
IDLE_CLIENTS_MAX = 16
"""Each client has its own copy of the trusted certificates, about a megabyte, and a server can redirect to any host."""


class _NoCookies(CookieJar):
    """A jar that stays empty. A session cookie would give one user's access to everybody else."""

    @override
    def extract_cookies(self, response: object, request: object) -> None:
        """Ignore `Set-Cookie` without parsing it."""


class _ClientKey(NamedTuple):
    host: str
    verify: bool
    trust: tuple[tuple[str, int], ...]
    settings: TlsSettings
    subnets: tuple[Subnet, ...]
    """If there are any, connections go only into them."""
    registry: str = ""
    """The host of the registry on whose behalf the client connects. Its authorities are trusted too."""
    is_registry: bool = False
    """The client connects to that registry itself, and so may show its client certificates."""
    is_anonymous: bool = False
    """The client shows no certificates, whatever the host."""
    addresses: tuple[str, ...] = ()
    """If there are any, they replace the look-up of the host."""


class Transport:
    """Sends requests. Call `aclose` at the end."""

    def __init__(self, policy: RegistryPolicy, silence_s: float = SILENCE_S) -> None:
        self.hosts = Hosts(policy)
        self._timeout = httpx.Timeout(connect=_CONNECT_S, read=silence_s, write=silence_s, pool=None)
        self._clients: dict[_ClientKey, httpx.AsyncClient] = {}
        """The least recently used comes first."""
        self._requests = Counter[_ClientKey]()

    async def aclose(self) -> None:
        clients, self._clients = self._clients, {}
        for client in clients.values():
            await client.aclose()

    @asynccontextmanager
    async def stream(
        self,
        method: str,
        url: str,
        *,
        headers: Mapping[str, str],
        content: AsyncIterator[bytes] | bytes | None = None,
        data: Mapping[str, str] | None = None,
        endpoint: Endpoint | None = None,
        guard: Guard | None = None,
    ) -> AsyncIterator[httpx.Response]:
        """Send one request, follow its redirects, and yield the response with its body unread.

        `endpoint` is the registry for which the request is made. As in moby, its token server and its storage hosts are
        trusted in the same way as it is. Only the endpoint itself gets its client certificates and its headers.

        Raises:
            httpx.HTTPError: The request has failed.
            DriverError: There are too many redirects, one leaves TLS, or the `guard` refuses a destination.
        """
        target = url_of(url)
        request_headers = dict(headers)
        can_repeat = data is None and isinstance(content, bytes | None)
        followed = _REDIRECTS if method in ("GET", "HEAD") else _REDIRECTS_OF_WRITES if can_repeat else frozenset()
        for _ in range(_REDIRECTS_MAX):
            _check_host(target)
            key = self._key(target, endpoint)
            own_headers = dict(endpoint.headers) if endpoint is not None and key.is_registry else {}
            if guard is not None:
                key = key._replace(addresses=await _admitted_addresses(target, guard))
            async with (
                self._client(key) as client,
                client.stream(
                    method, target, headers=own_headers | request_headers, content=content, data=data
                ) as response,
            ):
                location = response.headers.get("location")
                if response.status_code not in followed or not location:
                    yield response
                    return
                next_url = url_of(location, target)
            if (next_url.scheme, _host(next_url)) != (target.scheme, _host(target)):
                request_headers = {name: value for name, value in request_headers.items() if not _is_private(name)}
            self.check_tls(target, next_url, endpoint)
            target = next_url
        raise DriverError("registry", f"stopped after {_REDIRECTS_MAX} redirects")

    async def send(
        self,
        method: str,
        url: str,
        *,
        headers: Mapping[str, str],
        data: Mapping[str, str] | None = None,
        content: bytes | None = None,
        limit: int = ERROR_BYTES_MAX,
        endpoint: Endpoint | None = None,
    ) -> tuple[httpx.Response, bytes]:
        """Send one request and return the response with its whole body, at most `limit` bytes."""
        async with self.stream(method, url, headers=headers, data=data, content=content, endpoint=endpoint) as response:
            return response, await bounded(response, limit)

    def check_tls(self, source: httpx.URL, target: httpx.URL, endpoint: Endpoint | None) -> None:
        """Raise DriverError(FORBIDDEN) if a host with TLS sends the client to one without, which is not insecure."""
        if source.scheme == "https" and target.scheme == "http" and not self._may_leave_tls(target, endpoint):
            message = f"refusing a redirect from https to {target.host} without TLS"
            raise DriverError("registry", message, kind=ErrorKind.FORBIDDEN)

    def _may_leave_tls(self, url: httpx.URL, endpoint: Endpoint | None) -> bool:
        """Only a listed name counts. Loopback is always insecure, but a remote registry must not lead there."""
        listed = self.hosts.policy.insecure
        return endpoint is not None and (not endpoint.verify or _host(url) in listed or url.host in listed)

    def _key(self, url: httpx.URL, endpoint: Endpoint | None) -> _ClientKey:
        policy = self.hosts.policy
        host = _host(url)
        is_named_insecure = is_insecure(policy, host)
        if endpoint is None:
            return _ClientKey(host, not is_named_insecure, trust_state(policy, host), TlsSettings(), ())
        is_registry = endpoint.serves(url)
        own = self.hosts.tls_settings(endpoint.host if is_registry else host)
        inherited = self.hosts.tls_settings(endpoint.host)
        clients = tuple(client for client in own.clients if client in inherited.clients and not endpoint.is_anonymous)
        settings = TlsSettings(authorities=(*own.authorities, *inherited.authorities), clients=clients)
        if is_registry:  # Its reason not to verify may be an earlier lookup, which has been replaced since.
            is_confined = not (endpoint.verify or is_insecure(policy, endpoint.host))
        else:
            is_confined = not is_named_insecure and self.hosts.is_insecure(host)
        skips_verify = is_named_insecure or is_confined or own.skip_verify or inherited.skip_verify
        return _ClientKey(
            host=host,
            verify=endpoint.verify and not skips_verify,
            trust=(*trust_state(policy, host), *trust_state(policy, endpoint.host)),
            settings=settings,
            subnets=insecure_ranges(policy) if is_confined else (),
            registry=endpoint.host,
            is_registry=is_registry,
            is_anonymous=endpoint.is_anonymous,
        )

    @asynccontextmanager
    async def _client(self, key: _ClientKey) -> AsyncIterator[httpx.AsyncClient]:
        """Lend the client for a host. Afterwards, close idle clients beyond the limit, the oldest first."""
        client = self._clients.pop(key, None) or self._new_client(key)
        self._clients[key] = client
        self._requests[key] += 1
        try:
            yield client
        finally:
            self._requests -= Counter([key])
            idle = [other for other in self._clients if other not in self._requests]
            surplus = [self._clients.pop(other) for other in idle[:-IDLE_CLIENTS_MAX]]
            with trio.CancelScope(shield=True):
                for unused in surplus:
                    await unused.aclose()

    def _new_client(self, key: _ClientKey) -> httpx.AsyncClient:
        policy = self.hosts.policy
        # A registry or a Dockerfile can name any host, and must not act there with another registry's certificate.
        with_clients = key.is_registry or (bool(key.registry) and has_copied_clients(policy, key.host, key.registry))
        tls = tls_context(policy, key.host, verify=key.verify, with_clients=with_clients and not key.is_anonymous)
        if key.registry not in ("", key.host):
            load_certificates(tls, policy, key.registry, with_clients=key.is_registry and not key.is_anonymous)
        apply_settings(tls, key.settings)
        return httpx.AsyncClient(
            transport=HttpTransport(tls, key.subnets, key.addresses),
            timeout=self._timeout,
            headers={"User-Agent": self.hosts.policy.user_agent, "Accept-Encoding": "identity"},
            cookies=_NoCookies(),
            follow_redirects=False,
            event_hooks={"response": [_check_location]},
        )


def _is_private(header: str) -> bool:
    """Whether a header of a request is only for the host to which it was first sent."""
    return header.lower() in ("authorization", "x-amz-security-token") or header.lower().startswith("x-meta-")


async def _admitted_addresses(url: httpx.URL, guard: Guard) -> tuple[str, ...]:
    host = url.raw_host.decode("ascii")
    default_port = 443 if url.scheme in ("https", "wss") else 80  # httpcore follows a redirect to `wss` too.
    is_proxied = bool(proxy_for(url.scheme, host, url.port, os.environ))
    return await guard.admit(host, url.port or default_port, is_proxied=is_proxied)


def _check_host(url: httpx.URL) -> None:
    """Raise httpx.ConnectError for a name that DNS cannot represent, for which httpx raises a foreign error."""
    try:
        url.raw_host.decode("ascii").encode("idna")
    except UnicodeError as error:
        request = httpx.Request("GET", url)
        raise httpx.ConnectError(str(error), request=request) from socket.gaierror(socket.EAI_NONAME, "no such host")


def url_of(text: str, base: httpx.URL | None = None) -> httpx.URL:
    """Parse a URL from a user or a registry. Raises DriverError(INVALID)."""
    try:
        url = httpx.URL(text) if base is None else base.join(text)
        _ = url.host  # Punycode is decoded only now.
    except (httpx.InvalidURL, ValueError) as error:
        raise DriverError("registry", f"unable to parse server address: {error}", kind=ErrorKind.INVALID) from error
    return url


async def _check_location(response: httpx.Response) -> None:
    """Raise DriverError for an invalid redirect. httpx parses also those that it does not follow."""
    if response.has_redirect_location:
        url_of(response.headers["location"], response.url)


async def bounded(response: httpx.Response, limit: int) -> bytes:
    """Return the body. Raises DriverError(INVALID) if it is longer than `limit` bytes."""
    parts: list[bytes] = []
    length = 0
    async for part in response.aiter_raw():
        parts.append(part)
        length += len(part)
        if length > limit:
            raise DriverError("registry", f"the registry's answer is longer than {limit} bytes", kind=ErrorKind.INVALID)
    return b"".join(parts)


def _host(url: httpx.URL) -> str:
    return url.netloc.decode()
