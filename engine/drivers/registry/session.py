"""Sends requests to one registry: tries endpoints in order, answers challenges, converts errors.

Owns what reading and writing share: the endpoint that works, its challenge, tokens, and the one place where credentials
are added to a request.
"""

import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, suppress
from functools import partial

import httpx
import msgspec
import trio

from engine.aggregates.values.image.reference import Reference
from engine.drivers.interfaces.registry import BlobRoute, Credentials
from engine.drivers.registry.auth import CACHED_BYTES_MAX, Tokens, challenges_of
from engine.drivers.registry.challenges import Challenge
from engine.drivers.registry.errors import (
    is_tls_failure,
    refusal,
    refusal_by_other_host,
    refuses_login,
    unreachable,
    unreachable_host,
)
from engine.drivers.registry.http import ERROR_BYTES_MAX, SILENCE_S, Transport, bounded, url_of
from engine.drivers.registry.policy import Endpoint, RegistryPolicy
from engine.lib.concurrency.caches import Cache
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.printable import without_password
from engine.lib.retries import WAIT_S_MAX, retried

logger = logging.getLogger(__name__)

READ, WRITE = "pull", "pull,push"
SILENT_MIRROR_S = 120.0
"""How long a mirror is asked last after a request to it has timed out."""
_OTHER_CHALLENGES_MAX = 3
"""How many challenges of other hosts one request answers: a gateway can lead to another, and a token can be stale."""


class RegistryRequest(msgspec.Struct, frozen=True, kw_only=True):
    """One request for a repository.

    Attributes:
        path: The path below the endpoint, or a whole URL.
        actions: The actions in the token's scope.
        content: The body, or a function that returns it for each attempt.
        also: The scopes of other repositories, from which a mount reads.
        to_pull: Use the error messages of a pull.
        check: Raises DriverError for a response, read with its body, that is not what was asked for.
        route: Names the mirrors to avoid, and receives the one that answers.
    """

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
    check: Callable[[httpx.Response, bytes], None] | None = None
    route: BlobRoute = msgspec.field(default_factory=BlobRoute)


def _log_skipped(mirror: Endpoint, request: RegistryRequest, reason: str) -> None:
    repository = f"{request.reference.domain}/{request.reference.path}"
    logger.info("skipped the mirror %s for %s: %s", without_password(mirror.base), repository, without_password(reason))


class Session:
    """The state that all requests to registries share. Call `aclose` at the end."""

    def __init__(self, policy: RegistryPolicy, backoff_s: Sequence[float], silence_s: float = SILENCE_S) -> None:
        self.backoff_s = backoff_s
        self.transport = Transport(policy, silence_s)
        self.hosts = self.transport.hosts
        self.tokens = Tokens(self.transport)
        self._challenges = Cache[str, tuple[Challenge, ...]](CACHED_BYTES_MAX)
        self._working = Cache[str, Endpoint](CACHED_BYTES_MAX)
        self._timed_out_at = Cache[str, float](CACHED_BYTES_MAX)

    def configure(self, policy: RegistryPolicy) -> None:
        """Use another policy, from the next request on."""
        self.hosts.policy = policy
        self._working.clear()
        self._timed_out_at.clear()

    async def aclose(self) -> None:
        await self.transport.aclose()

    async def open(self, stack: AsyncExitStack, request: RegistryRequest) -> httpx.Response:
        """Return the response of the first endpoint that succeeds, with its body unread. Raises as `_ask_in_turn`."""
        return await self._ask_in_turn(request, partial(self._send, stack, request=request))

    async def _ask_in_turn[T](self, request: RegistryRequest, ask: Callable[[Endpoint], Awaitable[T]]) -> T:
        """Return the result of the first endpoint that succeeds.

        As in moby, a mirror's error never hides the registry's.

        Raises:
            DriverError: The registry's own error, or else the last endpoint's.
            httpx.TransportError: It could not be reached.
        """
        candidates = await self._candidates(request)
        if (
            "://" in request.path
        ):  # A URL from the registry is valid only for its own host, so no other endpoint is tried.
            candidates = (
                tuple(candidate for candidate in candidates if candidate.serves(url_of(request.path)))[:1]
                or candidates[:1]
            )
        last = candidates[-1]
        silent = [endpoint for endpoint in candidates[:-1] if self._was_silent(endpoint)]
        for endpoint in silent:
            _log_skipped(endpoint, request, "an earlier request to it has timed out, so it is asked last")
        others = [endpoint for endpoint in candidates[:-1] if endpoint not in silent]
        try:
            return await self._ask_each(request, ask, [*others, last], last)
        except httpx.TransportError, DriverError:
            if silent:  # It may be back, and be the only host that can be reached or that has the image.
                with suppress(httpx.TransportError, DriverError):
                    return await self._ask_each(request, ask, silent, last)
            raise

    def _was_silent(self, endpoint: Endpoint) -> bool:
        timed_out_at = self._timed_out_at.get(endpoint.base)
        return endpoint.mirror and timed_out_at is not None and trio.current_time() < timed_out_at + SILENT_MIRROR_S

    async def _ask_each[T](
        self,
        request: RegistryRequest,
        ask: Callable[[Endpoint], Awaitable[T]],
        endpoints: Sequence[Endpoint],
        last: Endpoint,
    ) -> T:
        """Do the work of `_ask_in_turn` for some of the candidates. `last` is the last of all candidates."""
        failure: DriverError | httpx.TransportError | None = None
        domain = request.reference.domain
        was_working = False
        request.route.mirror = ""
        for endpoint in endpoints:
            try:
                result = await ask(endpoint)
            except (httpx.TransportError, DriverError) as error:
                if isinstance(error, httpx.TimeoutException):
                    self._timed_out_at.add(endpoint.base, trio.current_time())
                if endpoint.mirror:
                    _log_skipped(endpoint, request, str(error) or type(error).__name__)
                has_answered = isinstance(error, DriverError) or not endpoint.serves(error.request.url)
                if (has_answered or refuses_login(error)) and not endpoint.mirror:
                    raise
                if not (was_working and is_tls_failure(error)):  # A registry that speaks HTTP always fails at TLS.
                    failure = error
                was_working = endpoint == self._working.get(domain)
                continue
            self._timed_out_at.discard(endpoint.base)
            if not endpoint.mirror:
                self._working.add(domain, endpoint)
            elif endpoint.base != last.base:
                request.route.mirror = endpoint.base
            return result
        assert failure is not None
        raise failure

    async def read(self, request: RegistryRequest, limit: int = ERROR_BYTES_MAX) -> tuple[httpx.Response, bytes]:
        """Send a request once, and return the response with its body of at most `limit` bytes. Raises DriverError."""

        async def ask(endpoint: Endpoint) -> tuple[httpx.Response, bytes]:
            async with AsyncExitStack() as stack:
                response = await self._send(stack, endpoint, request)
                body = await bounded(response, limit)
            if request.check is not None:
                request.check(response, body)
            return response, body

        try:
            return await self._ask_in_turn(request, ask)
        except httpx.TransportError as error:
            raise self.translated(error, request) from error

    async def read_with_retries(
        self, request: RegistryRequest, limit: int = ERROR_BYTES_MAX, wait_s_max: float = WAIT_S_MAX
    ) -> tuple[httpx.Response, bytes]:
        """Like `read`, with the policy for retries.

        A failure to connect counts as an outage only for a registry that has answered before. Otherwise the name is
        probably wrong, and the user is waiting. A look-up never waits for a connection, so that a host without a
        network gets its error, an earlier base image, or the next source of an undo at once.
        """

        def may_pass(error: DriverError) -> bool:
            if not isinstance(error.__cause__, httpx.ConnectError | httpx.ConnectTimeout):
                return error.retriable
            has_answered = self._working.get(request.reference.domain) is not None
            return has_answered and request.actions == WRITE and not is_tls_failure(error)

        return await retried(partial(self.read, request, limit), self.backoff_s, may_pass, wait_s_max)

    def translated(self, error: httpx.TransportError | DriverError, request: RegistryRequest) -> DriverError:
        """Return the DriverError for an exception of `open` or of reading a body."""
        if isinstance(error, DriverError):
            return error
        endpoints = self.hosts.known_endpoints(request.reference.domain)
        if not any(endpoint.serves(error.request.url) for endpoint in endpoints):
            return unreachable_host(error, request.operation)
        base = endpoints[-1].base
        if is_tls_failure(error):
            base = f"https://{base.rpartition('://')[2]}"
        return unreachable(error, f"{base}/v2/", request.operation)

    async def _candidates(self, request: RegistryRequest) -> tuple[Endpoint, ...]:
        """Return the endpoints that may serve a request, in order. Raises DriverError.

        If both https and http are allowed, the one that last worked comes first. All parts of a push go to one host.
        """
        domain = request.reference.domain
        needed = "push" if request.actions != READ else "resolve" if request.by_tag else "pull"
        capable = []
        for endpoint in await self.hosts.endpoints(domain):
            if endpoint.mirror and endpoint.base in request.route.avoided:
                _log_skipped(endpoint, request, "an earlier download of this blob from it has failed")
            elif needed in endpoint.capabilities:
                capable.append(endpoint)
            elif endpoint.mirror and needed != "push":
                _log_skipped(endpoint, request, f"it lacks the capability {needed}")
        if not capable:
            raise DriverError(
                request.operation, f"no host of {domain} has the capability {needed}", kind=ErrorKind.INVALID
            )
        if needed == "push":
            capable = [endpoint for endpoint in capable if endpoint.host == capable[0].host]
        working = self._working.get(domain)
        mirrors = [endpoint for endpoint in capable if endpoint.mirror]
        origins = [endpoint for endpoint in capable if not endpoint.mirror]
        return (*mirrors, *sorted(origins, key=lambda endpoint: endpoint != working))

    async def _send(self, stack: AsyncExitStack, endpoint: Endpoint, request: RegistryRequest) -> httpx.Response:
        """Send the request to one endpoint. If it answers with a challenge, authenticate and send it once more."""
        url = str(url_of(request.path)) if "://" in request.path else endpoint.url(request.path)
        user = request.credentials or Credentials()
        credentials = None if endpoint.mirror else user.secret  # a mirror must not receive the registry's credentials
        headers = {**user.meta, **request.headers}
        scope = " ".join((f"repository:{endpoint.repository(request.reference.path)}:{request.actions}", *request.also))
        offered = self._challenges.get(endpoint.base) or ()
        if (
            credentials is None
        ):  # The registry may have stopped asking for a password, or ask only for some repositories.
            offered = tuple(challenge for challenge in offered if challenge.scheme != "basic")
        for final in (False, True):
            try:
                authorization = (
                    await self.tokens.authorization(endpoint, offered, scope, credentials, url) if offered else None
                )
            except (httpx.TransportError, DriverError) as error:
                # The token server of a remembered challenge may have moved. The registry names the new one.
                self._challenges.discard(endpoint.base)
                if final or refuses_login(error):
                    raise
                authorization = None
            if authorization is not None and not endpoint.serves(url_of(url)):
                authorization = None  # an upload may continue on another host, which has its own authentication
            content = request.content() if callable(request.content) else request.content
            if isinstance(content, AsyncGenerator):
                await stack.enter_async_context(aclosing(content))  # closes the source file if the request is aborted
            response = await stack.enter_async_context(
                self.transport.stream(
                    request.method,
                    url,
                    headers={**headers, "Authorization": authorization} if authorization else headers,
                    content=content,
                    endpoint=endpoint,
                )
            )
            if request.method in ("GET", "HEAD"):
                response = await self._answer_other_hosts(stack, endpoint, request, response, scope)
            if response.status_code in request.expected:
                return response
            body = await bounded(response, ERROR_BYTES_MAX)
            if response.status_code != 401 or final or not endpoint.serves(response.url):
                break
            if offered:
                self.tokens.forget()
            offered = self._challenges.add(endpoint.base, challenges_of(endpoint, response))
            if not offered:
                break
            if endpoint.mirror:  # A proxy before it may change the path. A mirror gets no credentials for any scope.
                scope = next((found.parameters["scope"] for found in offered if "scope" in found.parameters), scope)
        if not endpoint.serves(response.url):
            raise refusal_by_other_host(response.url, refusal(response, body, None, request.operation))
        pulling = request.to_pull and request.actions == READ
        raise refusal(response, body, request.reference if pulling else None, request.operation)

    async def _answer_other_hosts(
        self, stack: AsyncExitStack, endpoint: Endpoint, request: RegistryRequest, response: httpx.Response, scope: str
    ) -> httpx.Response:
        """If a redirect has led to a host that wants a token, ask that host again. Return the last response."""
        for _ in range(_OTHER_CHALLENGES_MAX):
            if response.status_code != 401 or endpoint.serves(response.url):
                break
            if "Authorization" in response.request.headers:
                self.tokens.forget()
            token = await self.tokens.anonymous_token(endpoint, response, scope)
            if token is None:
                break
            await bounded(response, ERROR_BYTES_MAX)  # Only then can its connection be used again.
            headers = {**request.headers, "Authorization": f"Bearer {token}"}
            response = await stack.enter_async_context(
                self.transport.stream(request.method, str(response.url), headers=headers, endpoint=endpoint)
            )
        return response
