"""Searches a registry, with the only request of protocol version 1 that Docker still uses (`GET /v1/search`).

Docker Hub is asked at its index; other registries with https, and with http if allowed. Credentials are sent when the
registry asks for them. Source: moby daemon/pkg/registry/search.go.
"""

import httpx
import msgspec

from engine.aggregates.values import bounded_json
from engine.aggregates.values.image.reference import DEFAULT_DOMAIN, LEGACY_DEFAULT_DOMAIN
from engine.drivers.interfaces.registry import Credentials, SearchResult
from engine.drivers.registry.auth import challenges_of
from engine.drivers.registry.errors import UNREADABLE, unreachable, unreachable_host
from engine.drivers.registry.policy import Endpoint
from engine.drivers.registry.session import Session
from engine.lib import shell
from engine.lib.errors import DriverError, ErrorKind

_HUB_INDEX = Endpoint(base=f"https://{LEGACY_DEFAULT_DOMAIN}", host=LEGACY_DEFAULT_DOMAIN)
_ANSWER_BYTES_MAX = 4 << 20
_SCOPE = "registry:catalog:search"


class _Answer(msgspec.Struct, frozen=True):
    results: tuple[SearchResult, ...] | None = None


async def search(
    session: Session, domain: str, term: str, limit: int, credentials: Credentials | None
) -> tuple[SearchResult, ...]:
    """See engine/drivers/interfaces/registry.py, Registry.search."""
    endpoints = (_HUB_INDEX,) if domain == DEFAULT_DOMAIN else await session.hosts.default_endpoints(domain)
    failures: list[DriverError] = []
    for endpoint in endpoints:
        url = str(httpx.URL(f"{endpoint.base}/v1/search", params={"q": term, "n": limit}))
        try:
            return await _search_endpoint(session, endpoint, url, credentials)
        except httpx.TransportError as error:
            if not endpoint.serves(error.request.url):
                raise unreachable_host(error, "search") from error
            failures.append(unreachable(error, url, "search"))
    if domain == DEFAULT_DOMAIN:
        raise failures[0]
    last_url = f"{endpoints[-1].base}/v1/"
    if len(failures) == 1:
        hint = shell.message(
            t". If this private registry supports only HTTP or HTTPS with an unknown CA certificate, add "
            t"`--insecure-registry {domain}` to the daemon's arguments. In the case of HTTPS, if you have access to "
            t"the registry's CA certificate, no need for the flag; place the CA certificate at "
            t"{session.hosts.policy.certs_dir}/{domain}/ca.crt"
        )
        message = f"invalid registry endpoint {last_url}: {failures[0].message}{hint}"
        raise DriverError("search", message, kind=ErrorKind.INVALID)
    message = f'invalid registry endpoint "{last_url}". HTTPS attempt: {failures[0].message}. '
    raise DriverError("search", message + f"HTTP attempt: {failures[1].message}", kind=ErrorKind.INVALID)


async def _search_endpoint(
    session: Session, endpoint: Endpoint, url: str, credentials: Credentials | None
) -> tuple[SearchResult, ...]:
    async def get(headers: dict[str, str]) -> tuple[httpx.Response, bytes]:
        return await session.transport.send("GET", url, headers=headers, limit=_ANSWER_BYTES_MAX, endpoint=endpoint)

    user = credentials or Credentials()
    response, body = await get({**user.meta})
    if response.status_code == 401 and user.secret is not None and (offered := challenges_of(endpoint, response)):
        authorization = await session.tokens.authorization(endpoint, offered, _SCOPE, user.secret, url)
        if authorization is not None:
            response, body = await get({**user.meta, "Authorization": authorization})
    if response.status_code != 200:
        raise DriverError("search", f"unexpected status code {response.status_code}")
    try:
        return bounded_json.decode_as(body, _Answer).results or ()
    except UNREADABLE as error:
        raise DriverError("search", f"error decoding registry search results: {error}") from error
