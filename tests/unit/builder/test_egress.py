"""The builder's egress list, for what the engine fetches itself."""

import pytest

from engine.aggregates.values.network.egress import summary
from engine.drivers.interfaces.registry import WebRequest
from engine.lib.errors import DriverError
from tests.support.builds.guards import HOST, Network, guard_of
from tests.support.parts.registry_client import answer, impatient, serving


@pytest.mark.parametrize(
    ("entries", "host", "addresses"),
    [
        ("example.com:80", "example.com", ("192.0.2.1",)),
        ("*.example.net:*", "mixed.example.net", ("192.0.2.2",)),
        ("*.example.net:80,127.0.0.1:80", "loopback.example.net", ("127.0.0.1",)),
        ("10.0.0.0/8:80", "10.0.0.2", ("10.0.0.2",)),
        ("169.254.169.254:80", "169.254.169.254", ("169.254.169.254",)),
    ],
)
async def test_only_allowed_addresses_are_admitted(entries: str, host: str, addresses: tuple[str, ...]) -> None:
    guard = guard_of(entries)
    assert await guard.admit(host, 80, is_proxied=False) == addresses
    assert await guard.admit(host, 80, is_proxied=True) == ()
    assert not guard.attempts


@pytest.mark.parametrize("is_proxied", [False, True])
@pytest.mark.parametrize(
    "host",
    [
        HOST,
        "127.0.0.1",
        "::1",
        "169.254.169.254",
        "::ffff:169.254.169.254",
        "fd00:ec2::254%1",
        "2130706433",
        "example.com",
        "example.org",
        "example.org/.example.net",
    ],
)
async def test_a_refused_host_is_counted_and_not_looked_up(host: str, *, is_proxied: bool) -> None:
    network = Network()
    guard = guard_of("0.0.0.0/0:*,[::/0]:*,example.com:443,*.example.net:80", network)
    with pytest.raises(DriverError, match=r"builder\.egress does not allow"):
        await guard.admit(host, 80, is_proxied=is_proxied)
    assert summary(guard.attempts).endswith(":80 once")
    assert not network.lookups


async def test_recording_allows_everything() -> None:
    guard = guard_of("record")
    assert await guard.admit("loopback.example.net", 80, is_proxied=False) == ("127.0.0.1",)
    assert summary(guard.attempts) == "reached loopback.example.net:80 once"


async def test_a_download_goes_to_the_checked_address_and_each_redirect_is_checked() -> None:
    with (
        serving(lambda request: answer(request, 200, b"secret")) as private,
        serving(lambda request: answer(request, 302, b"", Location=f"http://{private.address}/")) as public,
    ):
        url = f"http://{public.address}/".replace("127.0.0.1", "loopback.example.net")
        guard = guard_of(f"*.example.net:*,{public.address}")
        async with impatient() as client:
            with pytest.raises(DriverError, match=f"does not allow {private.address}"):
                async with client.download(url, {}, WebRequest(guard=guard)):
                    pass
        assert (len(public.seen), len(private.seen)) == (1, 0)


async def test_a_redirect_to_a_malformed_name_fails_the_download() -> None:
    with serving(lambda request: answer(request, 302, b"", Location="http://xn--a/")) as server:
        async with impatient() as client:
            with pytest.raises(DriverError, match="unable to parse server address"):
                async with client.download(f"http://{server.address}/", {}):
                    pass


async def test_public_admits_only_addresses_that_the_engine_has_checked() -> None:
    guard = guard_of("public")
    assert await guard.admit("rebinding.example.net", 80, is_proxied=False) == ("11.0.0.1",)
    with pytest.raises(DriverError, match="a proxy would choose its address"):
        await guard.admit("rebinding.example.net", 80, is_proxied=True)
    with pytest.raises(DriverError, match="does not allow"):
        await guard.admit("::ffff:10.0.0.2", 80, is_proxied=False)
