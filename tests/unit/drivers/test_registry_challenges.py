"""What a session remembers of a registry's challenges."""

import contextlib
import socket

import httpx
import pytest

from engine.aggregates.values.image.reference import parse
from engine.drivers.registry.challenges import CHALLENGES_LENGTH_MAX, challenges
from engine.drivers.registry.policy import RegistryPolicy
from engine.drivers.registry.session import RegistryRequest, Session
from engine.lib.errors import DriverError
from tests.support.cpu_time import cpu_time_s
from tests.support.plugins.servers import Stub


async def test_a_password_for_one_repository_does_not_lock_the_others() -> None:
    stub = Stub(private=lambda _: b'HTTP/1.0 401 No\r\nWWW-Authenticate: Basic realm="a"\r\n\r\n', public=lambda _: {})
    listener = socket.create_server(("127.0.0.1", 0))
    address = f"127.0.0.1:{listener.getsockname()[1]}"

    def ask(name: str) -> RegistryRequest:
        path = f"http://{address}/{name}"
        return RegistryRequest(
            reference=parse(f"{address}/{name}"), path=path, operation="push", credentials=None, method="POST"
        )

    with stub.serving(listener):
        async with contextlib.aclosing(Session(RegistryPolicy(), ())) as session, contextlib.AsyncExitStack() as stack:
            with pytest.raises(DriverError, match="no basic auth credentials"):
                await session.open(stack, ask("private"))
            assert (await session.open(stack, ask("public"))).status_code == 200


@pytest.mark.parametrize("piece", ["a", "a ", 'a="', "a=b,"])
def test_a_long_challenge_is_parsed_in_linear_time(piece: str) -> None:
    header = ("Bearer " + piece * CHALLENGES_LENGTH_MAX)[:CHALLENGES_LENGTH_MAX]
    assert cpu_time_s(lambda: challenges(httpx.Response(401, headers={"WWW-Authenticate": header}))) < 0.5


def test_a_challenge_beyond_the_limit_is_refused() -> None:
    with pytest.raises(DriverError, match="WWW-Authenticate is longer than"):
        challenges(httpx.Response(401, headers={"WWW-Authenticate": "Bearer " + "a" * 32_000}))
