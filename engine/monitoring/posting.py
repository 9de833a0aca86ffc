"""Sends a JSON document to a receiver that the administrator has configured."""

from __future__ import annotations

from collections.abc import Mapping

import httpx
import trio

from engine.errors import DriverError

DEADLINE_S = 10.0


async def post(client: httpx.AsyncClient, url: str, body: bytes, headers: Mapping[str, str]) -> None:
    """Raises DriverError unless the status is 2xx. The response's body is not read. Errors do not quote the URL, which
    often contains a token."""
    headers = {"Content-Type": "application/json", **headers}
    try:
        with trio.fail_after(DEADLINE_S):
            async with client.stream("POST", url, content=body, headers=headers, timeout=None) as response:
                status = response.status_code
    except (httpx.HTTPError, httpx.InvalidURL, OSError, trio.TooSlowError) as error:
        raise DriverError("post", f"the receiver did not answer ({type(error).__name__})", retriable=True) from error
    if not httpx.codes.is_success(status):
        raise DriverError("post", f"the receiver answered {status}", retriable=True)
