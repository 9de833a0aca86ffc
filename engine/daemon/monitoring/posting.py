"""Sends HTTP POST requests to monitoring endpoints that the administrator has configured, such as webhooks."""

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import NamedTuple, cast

import httpx
import trio

from engine.lib.errors import DriverError

DEADLINE_S = 10.0
ANSWER_BYTES_MAX = 1000


class Answer(NamedTuple):
    """The response to a POST request: its HTTP status, and the beginning of its body."""

    status: int
    body: bytes


async def post(client: httpx.AsyncClient, url: str, body: bytes, headers: Mapping[str, str]) -> None:
    """Send a POST request, by default as JSON. Raises DriverError if there is no response, or its status is not 2xx."""
    check_status((await exchange(client, url, body, headers)).status)


def check_status(status: int) -> None:
    """Raise DriverError unless the status is 2xx."""
    if not httpx.codes.is_success(status):
        raise DriverError("post", f"the receiver answered {status}", retriable=True)


async def exchange(client: httpx.AsyncClient, url: str, body: bytes, headers: Mapping[str, str]) -> Answer:
    """Send a POST request, by default as JSON.

    Raises:
        DriverError: There was no response. The message does not quote the URL, which often contains a token.
    """
    headers = {"Content-Type": "application/json", "Accept-Encoding": "identity", **headers}
    answer = None
    try:
        with trio.fail_after(DEADLINE_S):
            async with client.stream("POST", url, content=body, headers=headers, timeout=None) as response:
                answer = Answer(response.status_code, b"")
                async with aclosing(cast("AsyncGenerator[bytes]", response.aiter_raw())) as chunks:
                    answer = answer._replace(body=(await anext(chunks, b""))[:ANSWER_BYTES_MAX])
    except (httpx.HTTPError, httpx.InvalidURL, OSError, trio.TooSlowError) as error:
        if answer is None:
            problem = f"the receiver did not answer ({type(error).__name__})"
            raise DriverError("post", problem, retriable=True) from error
    return answer
