"""Sends requests to one registry: tries endpoints in order, answers challenges, converts errors.

Owns what reading and writing share: the endpoint that works, its challenge, tokens, and the one place where credentials
are added to a request.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, aclosing

import httpx
import msgspec

from engine.aggregates.values.image.reference import Reference
from engine.drivers.interfaces.registry import Credentials
from engine.drivers.registry.auth import Challenge, Tokens, challenges, forget_oldest
from engine.drivers.registry.errors import is_tls_failure, refusal, unreachable
from engine.drivers.registry.http import ERROR_BYTES_MAX, SILENCE_S, Transport, bounded, url_of
from engine.drivers.registry.policy import Endpoint, RegistryPolicy
from engine.errors import DriverError, ErrorKind

READ, WRITE = "pull", "pull,push"


class Ask(msgspec.Struct, frozen=True, kw_only=True):
    """One request for a repository. path: below the endpoint, or a whole URL. actions: of the token's scope. content:
    returns the body, again for each attempt. also: scopes of other repositories (a mount reads there). to_pull: use the
    error messages of a pull."""

    reference: Reference
    path: str
    operation: str
    credentials: Credentials | None
    method: str = "GET"
    headers: Mapping[str, str] = {}
    actions: str = READ
    content: Callable[[], AsyncIterator[bytes]] | bytes | None = None
    also: tuple[str, ...] = ()
    to_pull: bool = True
    by_tag: bool = False
    expected: frozenset[int] = frozenset({200, 201, 202, 206})


class Session:
    """See the module. Call `aclose` at the end."""

    def __init__(self, policy: RegistryPolicy, silence_s: float = SILENCE_S) -> None:
        self.transport = Transport(policy, silence_s)
        self.hosts = self.transport.hosts
        self.tokens = Tokens(self.transport.send, self._may_send_credentials)
        self._challenges: dict[str, tuple[Challenge, ...]] = {}
        self._working: dict[str, Endpoint] = {}

    def configure(self, policy: RegistryPolicy) -> None:
        """Use another policy, from the next request on."""
        self.hosts.policy = policy
        self._working.clear()

    async def aclose(self) -> None:
        await self.transport.aclose()

    async def open(self, stack: AsyncExitStack, ask: Ask) -> httpx.Response:
        """Return the response of the first endpoint that succeeds, body unread. Raises the registry's own error
        (DriverError), else the last endpoint's, as moby does; httpx.TransportError if it could not be reached. A
        mirror's error never hides the registry's."""
        trouble: DriverError | httpx.TransportError | None = None
        domain = ask.reference.domain
        candidates = await self._candidates(ask)
        if "://" in ask.path:  # A URL from the registry is valid only for its own host, so no other endpoint is tried.
            candidates = tuple(one for one in candidates if _same_origin(ask.path, one.base))[:1] or candidates[:1]
        was_working = False
        for endpoint in candidates:
            try:
                response = await self._ask(stack, endpoint, ask)
            except (httpx.TransportError, DriverError) as error:
                if isinstance(error, DriverError) and not endpoint.mirror:
                    raise
                if not (was_working and is_tls_failure(error)):  # A registry that speaks HTTP always fails at TLS.
                    trouble = error
                was_working = endpoint == self._working.get(domain)
                continue
            if not endpoint.mirror:
                self._working[domain] = endpoint
                forget_oldest(self._working)
            return response
        assert trouble is not None
        raise trouble

    def translated(self, error: httpx.TransportError | DriverError, ask: Ask) -> DriverError:
        """Return the DriverError for an exception of `open` or of reading a body."""
        if isinstance(error, DriverError):
            return error
        base = self.hosts.known_endpoints(ask.reference.domain)[-1].base
        if is_tls_failure(error):
            base = f"https://{base.rpartition('://')[2]}"
        return unreachable(error, f"{base}/v2/", ask.operation)

    async def _candidates(self, ask: Ask) -> tuple[Endpoint, ...]:
        """Return the endpoints that may serve a request, in order. Raises DriverError.

        If both https and http are allowed, the one that last worked comes first. All parts of a push go to one host.
        """
        domain = ask.reference.domain
        needed = "push" if ask.actions != READ else "resolve" if ask.by_tag else "pull"
        capable = [endpoint for endpoint in await self.hosts.endpoints(domain) if needed in endpoint.capabilities]
        if not capable:
            raise DriverError(ask.operation, f"no host of {domain} has the capability {needed}", kind=ErrorKind.INVALID)
        if needed == "push":
            capable = [endpoint for endpoint in capable if endpoint.host == capable[0].host]
        working = self._working.get(domain)
        mirrors = [endpoint for endpoint in capable if endpoint.mirror]
        own = [endpoint for endpoint in capable if not endpoint.mirror]
        return (*mirrors, *sorted(own, key=lambda endpoint: endpoint != working))

    async def _ask(self, stack: AsyncExitStack, endpoint: Endpoint, ask: Ask) -> httpx.Response:
        """Send the request to one endpoint. If it answers with a challenge, authenticate and send it once more."""
        url = str(url_of(ask.path)) if "://" in ask.path else endpoint.url(ask.path)
        given = ask.credentials or Credentials()
        own = None if endpoint.mirror else given.secret  # a mirror must not receive the registry's credentials
        headers = {**given.meta, **dict(endpoint.headers), **ask.headers}
        scope = " ".join((f"repository:{ask.reference.path}:{ask.actions}", *ask.also))
        offered = self._challenges.get(endpoint.base, ())
        if own is None:  # The registry may have stopped asking for a password, or ask only for some repositories.
            offered = tuple(each for each in offered if each.scheme != "basic")
        for final in (False, True):
            try:
                authorization = await self.tokens.authorization(offered, scope, own, url) if offered else None
            except (httpx.TransportError, DriverError) as error:
                # The token server of a remembered challenge may have moved. The registry names the new one.
                self._challenges.pop(endpoint.base, None)
                if final or (isinstance(error, DriverError) and error.kind is ErrorKind.UNAUTHORIZED):
                    raise
                authorization = None
            if authorization is not None and not _same_origin(url, endpoint.base):
                authorization = None  # an upload may continue on another host, which has its own authentication
            content = ask.content() if callable(ask.content) else ask.content
            if isinstance(content, AsyncGenerator):
                await stack.enter_async_context(aclosing(content))  # closes the source file if the request is aborted
            response = await stack.enter_async_context(
                self.transport.stream(
                    ask.method,
                    url,
                    headers={**headers, "Authorization": authorization} if authorization else headers,
                    content=content,
                    verify=endpoint.verify,
                )
            )
            if response.status_code in ask.expected:
                return response
            body = await bounded(response, ERROR_BYTES_MAX)
            if response.status_code != 401 or final:
                break
            if offered:
                self.tokens.forget()
            offered = self._challenges[endpoint.base] = challenges(response)
            forget_oldest(self._challenges)
            if not offered:
                break
        pulling = ask.to_pull and ask.actions == READ
        raise refusal(response, body, ask.reference if pulling else None, ask.operation)

    def _may_send_credentials(self, realm: httpx.URL) -> bool:
        return realm.scheme == "https" or self.hosts.is_insecure(realm.netloc.decode())


def _same_origin(one: str, other: str) -> bool:
    first, second = httpx.URL(one), httpx.URL(other)
    return (first.scheme, first.netloc) == (second.scheme, second.netloc)
