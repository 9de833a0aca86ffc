"""A gateway like lscr.io, which redirects every request to a registry that wants an anonymous token, like ghcr.io."""

import http.client
import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any
from urllib.parse import parse_qs, urlsplit

from tests.deadlines import DEADLINE_S
from tests.support.parts.registry_client import answer, serving
from tests.support.servers.registry import TestRegistry

OWNER = "owner"
"""The gateway's repository `app` is `owner/app` in the registry, so only the registry knows the scope."""
USED_UP = "used-up"
"""A repository for which the client has no quota left."""


@contextmanager
def gateway_to(backend: TestRegistry, host: str = "127.0.0.1") -> Iterator[str]:
    """Yield the address of a gateway for the repositories of `OWNER` in a registry."""

    def serve(request: Any) -> None:
        url = urlsplit(request.path)
        if url.path == "/token":
            return answer(request, 200, json.dumps({"token": parse_qs(url.query)["scope"][0]}).encode())
        repository = url.path.removeprefix("/v2/").rsplit("/", 2)[0]
        scope = f"repository:{repository}:pull"
        if request.headers["Authorization"] != f"Bearer {scope}":
            challenge = f'Bearer realm="http://{registry.address}/token",service="registry",scope="{scope}"'
            return answer(request, 401, WWW_Authenticate=challenge)
        if repository == f"{OWNER}/{USED_UP}":
            error = {"code": "TOOMANYREQUESTS", "message": "You have reached your pull rate limit."}
            return answer(request, 429, json.dumps({"errors": [error]}).encode(), Retry_After="21600")
        with closing(http.client.HTTPConnection(backend.address, timeout=DEADLINE_S)) as connection:
            connection.request(request.command, request.path, headers=dict(request.headers))
            response = connection.getresponse()
            headers = {name.replace("-", "_"): value for name, value in response.getheaders()}
            headers.pop("Transfer_Encoding", None)
            return answer(request, response.status, response.read(), **headers)

    def redirect(request: Any) -> None:
        answer(request, 307, Location=f"http://{registry.address}/v2/{OWNER}/{request.path.removeprefix('/v2/')}")

    with serving(serve, host) as registry, serving(redirect, host) as gateway:
        yield gateway.address
