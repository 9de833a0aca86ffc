"""What the clients that all users share remember of a server, and what a server can make them spend."""

import gc
from contextlib import aclosing

import httpx
import pytest

from engine.drivers.registry import http
from engine.drivers.registry.http import Transport
from engine.drivers.registry.policy import RegistryPolicy
from tests.support.parts.registry_client import answer, serving


async def test_a_session_cookie_is_not_sent_with_the_next_request() -> None:
    with serving(lambda request: answer(request, 200, Set_Cookie="session=ahab; Path=/")) as server:
        url = f"http://127.0.0.1:{server.server_port}/v2/"
        async with aclosing(Transport(RegistryPolicy())) as transport:
            await transport.send("GET", url, headers={"Authorization": "Basic YWhhYjp3aGFsZQ=="})
            await transport.send("GET", url, headers={})
    assert [headers.get("Cookie") for _, headers in server.seen] == [None, None]


async def test_clients_of_hosts_that_are_no_longer_used_are_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    def open_clients() -> int:
        return sum(type(value) is httpx.AsyncClient and not value.is_closed for value in gc.get_objects())

    monkeypatch.setattr(http, "IDLE_CLIENTS_MAX", 2)
    before = open_clients()
    async with aclosing(Transport(RegistryPolicy())) as transport:
        for number in range(1, 6):
            with pytest.raises(httpx.ConnectError):
                await transport.send("GET", f"http://127.0.0.{number}:1/v2/", headers={})
        assert open_clients() - before <= 2
