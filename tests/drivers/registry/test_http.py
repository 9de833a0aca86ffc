"""What the clients that all users share remember of a server, and what a server can make them spend."""

from __future__ import annotations

from contextlib import aclosing

from engine.drivers.registry.http import Transport
from engine.drivers.registry.policy import RegistryPolicy
from tests.drivers.registry.test_client import answer, serving


async def test_a_session_cookie_is_not_sent_with_the_next_request() -> None:
    with serving(lambda request: answer(request, 200, Set_Cookie="session=ahab; Path=/")) as server:
        url = f"http://127.0.0.1:{server.server_port}/v2/"
        async with aclosing(Transport(RegistryPolicy())) as transport:
            await transport.send("GET", url, headers={"Authorization": "Basic YWhhYjp3aGFsZQ=="})
            await transport.send("GET", url, headers={})
    assert [headers.get("Cookie") for _, headers in server.seen] == [None, None]
