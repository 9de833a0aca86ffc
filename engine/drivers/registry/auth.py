"""Authentication to registries: basic, and bearer tokens as in the distribution token specification.

Owns token requests and the token cache (per registry, realm, service, scope and user, until shortly before a token
expires). Credentials come with each call and are not stored. The cache has only tokens, with a hash of the user's
credentials in their key.

Sources: distribution/spec/auth/{token,oauth}.md; RFC 9110 section 11.
"""

import base64
import hashlib
from typing import override
from weakref import WeakValueDictionary

import httpx
import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.values import bounded_json
from engine.drivers.interfaces.registry import Credentials
from engine.drivers.registry.challenges import Challenge, challenges
from engine.drivers.registry.errors import refusal, refusal_by_other_host
from engine.drivers.registry.http import Transport, url_of
from engine.drivers.registry.policy import Endpoint
from engine.lib.concurrency.caches import Cache
from engine.lib.errors import AuthenticationError, DriverError, ErrorKind

CLIENT_ID = "docker"
_EXPIRES_S_DEFAULT, _EXPIRES_S_MAX = 60, 86_400
_EXPIRES_EARLY_S = 10
CACHED_BYTES_MAX = 1 << 20


class TokenAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The response of a token server. Times in s."""

    token: str | None = None
    access_token: str | None = None
    refresh_token: str | None = None
    expires_in: int | None = None

    @override
    def __repr__(self) -> str:
        return "TokenAnswer(***)"


def basic(username: str, password: str) -> str:
    return "Basic " + base64.b64encode(f"{username}:{password}".encode()).decode()


def challenges_of(endpoint: Endpoint, response: httpx.Response) -> tuple[Challenge, ...]:
    """Return the endpoint's own challenges. A host to which it redirects must not choose who gets the credentials."""
    return challenges(response) if endpoint.serves(response.url) else ()


class _Turns:
    """The tasks that need the same token at the same time. One asks, and the others share its outcome."""

    def __init__(self) -> None:
        self.lock = trio.Lock()
        self.error: DriverError | httpx.TransportError | None = None


class Tokens:
    """Bearer tokens with a cache."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._cache = Cache[str, tuple[str, float]](CACHED_BYTES_MAX)
        self._turns = WeakValueDictionary[str, _Turns]()

    async def authorization(
        self, endpoint: Endpoint, offered: tuple[Challenge, ...], scope: str, credentials: Credentials | None, url: str
    ) -> str | None:
        """Return the `Authorization` header for a challenge; None if there is no way to authenticate.

        Raises:
            DriverError: UNAUTHORIZED if the token server refuses.
        """
        schemes = {challenge.scheme: challenge for challenge in reversed(offered)}
        if credentials is not None and credentials.registry_token:
            return f"Bearer {_checked_token(credentials.registry_token)}"
        if "bearer" in schemes:
            return f"Bearer {await self._token(endpoint, schemes['bearer'], scope, credentials)}"
        if "basic" in schemes:
            if credentials is None or not credentials.username:
                raise AuthenticationError(
                    "registry", f'Get "{url}": no basic auth credentials', kind=ErrorKind.UNAUTHORIZED
                )
            return basic(credentials.username, credentials.password)
        return None

    async def anonymous_token(self, endpoint: Endpoint, response: httpx.Response, scope: str) -> str | None:
        """Answer the challenge of a host to which the endpoint has redirected, as lscr.io does to ghcr.io.

        That host chooses the token server, so the request has nothing that identifies the user or the engine.

        Args:
            endpoint: The registry that has redirected.
            response: The other host's 401.
            scope: Used if the challenge names none.

        Returns:
            A token for that host alone; None if it offers no bearer tokens.

        Raises:
            AuthenticationError: The token server has refused, as it does for a private or a mistyped name.
            DriverError: The token server has failed, or has no TLS although the host has.
        """
        challenge = next((challenge for challenge in challenges(response) if challenge.scheme == "bearer"), None)
        if challenge is None:
            return None
        self._transport.check_tls(response.url, _realm_of(challenge), endpoint)
        anonymous = replace(endpoint, headers=(), is_anonymous=True)
        audience = f"{response.url.scheme}://{response.url.netloc.decode()}"
        try:
            return await self._token(anonymous, challenge, challenge.parameters.get("scope") or scope, None, audience)
        except AuthenticationError as error:
            raise refusal_by_other_host(response.url, error) from error

    async def identity_token(self, endpoint: Endpoint, challenge: Challenge, credentials: Credentials) -> str:
        """For a login: check credentials with the token server. Returns a refresh token, or "" if there is none."""
        return (await self._request_token(endpoint, challenge, "", credentials, offline=True)).refresh_token or ""

    def forget(self) -> None:
        """Drop all tokens, because one was refused before it expired."""
        self._cache.clear()

    async def _token(
        self, endpoint: Endpoint, challenge: Challenge, scope: str, credentials: Credentials | None, audience: str = ""
    ) -> str:
        """Return a token from the cache, or a new one. `audience` is the host that gets it, if not the endpoint."""
        identity = (
            (credentials.username, credentials.password, credentials.identity_token) if credentials else ("", "", "")
        )
        parts = (challenge.parameters.get("realm", ""), challenge.parameters.get("service", ""), scope, *identity)
        key = hashlib.sha256("\0".join((endpoint.base, audience, *parts)).encode()).hexdigest()
        # Otherwise each layer of a push would try an expired password, which can lock the account.
        turns = self._turns.setdefault(key, _Turns())
        async with turns.lock:
            if turns.error is not None:
                raise turns.error
            token, expires_at = self._cache.get(key) or ("", 0.0)
            if token and trio.current_time() < expires_at:
                return token
            try:
                answer = await self._request_token(endpoint, challenge, scope, credentials, offline=False)
            except (DriverError, httpx.TransportError) as error:
                turns.error = error
                del self._turns[key]  # A later task asks again.
                raise
            return self._remember(key, answer)

    def _remember(self, key: str, answer: TokenAnswer) -> str:
        token = _checked_token(answer.token or answer.access_token or "")
        if not token:
            raise DriverError("registry", "authorization server did not include a token in the response")
        lifetime = min(max(answer.expires_in or 0, _EXPIRES_S_DEFAULT), _EXPIRES_S_MAX) - _EXPIRES_EARLY_S
        self._cache.add(key, (token, trio.current_time() + lifetime))
        return token

    async def _request_token(
        self, endpoint: Endpoint, challenge: Challenge, scope: str, credentials: Credentials | None, *, offline: bool
    ) -> TokenAnswer:
        realm = _realm_of(challenge)
        is_insecure = not endpoint.verify or self._transport.hosts.is_insecure(realm.netloc.decode())
        if credentials is not None and realm.scheme != "https" and not is_insecure:
            raise DriverError(
                "registry", f"refusing to send credentials to {realm.host} without TLS", kind=ErrorKind.FORBIDDEN
            )
        query = {"service": challenge.parameters.get("service", ""), "scope": scope}
        query = {name: value for name, value in query.items() if value}
        if credentials is not None and credentials.identity_token:
            form = {**query, "grant_type": "refresh_token", "refresh_token": credentials.identity_token}
            form["client_id"] = CLIENT_ID
            response, body = await self._transport.send("POST", str(realm), headers={}, data=form, endpoint=endpoint)
        else:
            response, body = await self._get(endpoint, realm, query, credentials, offline=offline)
        if response.status_code != 200:
            raise _token_refused(response, body, realm)
        try:
            return bounded_json.decode_as(body, TokenAnswer)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise DriverError("registry", "unable to decode token response") from error

    async def _get(
        self,
        endpoint: Endpoint,
        realm: httpx.URL,
        parameters: dict[str, str],
        credentials: Credentials | None,
        *,
        offline: bool,
    ) -> tuple[httpx.Response, bytes]:
        headers = {}
        # Only the form of a POST has all scopes in one field. Quay refuses that in a query.
        query: dict[str, str | list[str]] = {**parameters, "scope": parameters.get("scope", "").split()}
        if offline:
            query = {**query, "offline_token": "true", "client_id": CLIENT_ID}
        if credentials is not None and credentials.username:
            query = {**query, "account": credentials.username}
            headers["Authorization"] = basic(credentials.username, credentials.password)
        return await self._transport.send(
            "GET", str(realm.copy_merge_params(query)), headers=headers, endpoint=endpoint
        )


def _checked_token(token: str) -> str:
    """Return a token without surrounding space. Raises DriverError, without the token, if no header can carry it."""
    token = token.strip()
    if not (token.isascii() and token.isprintable()):
        raise DriverError("registry", "the bearer token has characters that are invalid in a header")
    return token


def _realm_of(challenge: Challenge) -> httpx.URL:
    """Return the URL of a challenge's token server. Raises DriverError."""
    try:
        realm = url_of(challenge.parameters.get("realm", ""))
    except DriverError:
        realm = httpx.URL()
    if realm.scheme not in ("http", "https") or not realm.host:
        raise DriverError("registry", f"invalid realm {challenge.parameters.get('realm', '')!r} in a challenge")
    return realm


def _token_refused(response: httpx.Response, body: bytes, realm: httpx.URL) -> DriverError:
    error = refusal(response, body, None, "registry")
    if response.status_code in (401, 403):
        return AuthenticationError(
            "registry", f'Get "{realm.copy_with(query=None)}": {error.message}', kind=ErrorKind.UNAUTHORIZED
        )
    return error
