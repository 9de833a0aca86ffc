"""Discovery, handshake and calls of plugins, also of broken ones."""

import contextlib
import json
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from engine.aggregates.values.network.endpoints import Endpoint
from engine.aggregates.values.network.subnet import Pool
from engine.drivers.interfaces.network import Join, NetworkSpec
from engine.drivers.interfaces.network_plugins import EndpointOptions, IpamDriver
from engine.drivers.interfaces.plugins import LOG, VOLUME, Answer, Plugin
from engine.drivers.linux.logging.local import LocalFormat
from engine.drivers.linux.network.sandbox.joining import address_requests, link_settings_request
from engine.drivers.plugins.catalog import HostPlugins
from engine.drivers.plugins.client import decode
from engine.drivers.plugins.networks import RemoteNetworks
from engine.lib.errors import DriverError
from tests.support.plugins.servers import Stub


@pytest.fixture
def folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as short:
        yield Path(short)


async def test_plugins_are_found_by_their_files_and_activated_once(folder: Path) -> None:
    plugins, stub, tcp = HostPlugins([str(folder)]), Stub("VolumeDriver"), socket.create_server(("127.0.0.1", 0))
    (folder / "a").mkdir()
    (folder / "b.spec").write_text(f"unix://{folder}/a/a.sock\n")
    (folder / "c.json").write_text(json.dumps({"Name": "c", "Addr": f"tcp://127.0.0.1:{tcp.getsockname()[1]}"}))
    (folder / "d.json").write_text("[")
    with stub.serving(folder / "a/a.sock"), stub.serving(tcp):
        for name in "abcabc":
            await plugins.find(name, VOLUME)
        assert (plugins.active(VOLUME), len(stub.calls)) == (("a", "b", "c"), 3)
        assert stub.headers["Accept"] == "application/vnd.docker.plugins.v1.2+json"
        for name, message in (("a", "does not provide"), ("d", "invalid plugin file"), ("a/a", "not found")):
            with pytest.raises(DriverError, match=message):
                await plugins.find(name, LOG)


async def test_a_broken_plugin_fails_only_its_call(folder: Path) -> None:
    plugins, stub, head = HostPlugins([str(folder)], patience_s=0), Stub("VolumeDriver"), b"HTTP/1.0 200 OK\r\n\r\n"
    with stub.serving(folder / "a.sock"):
        for answer in (b"", b"noise\r\n\r\n", head + b"[" * 100_000, head + b" " * (2 << 20) + b"{}", {"err": "no"}):
            stub.methods["Get"] = lambda _: answer
            with pytest.raises(DriverError, match=r"^VolumeDriver.Get: "):
                await plugins.call("a", "VolumeDriver.Get", {}, Answer)
    with pytest.raises(DriverError, match="cannot connect"):
        await plugins.call("a", "VolumeDriver.Get", {}, Answer)


@given(st.sampled_from([200, 404, 500]), st.binary() | st.from_regex(rb'\{"[eE]rr":(null|\d+|".*"|\[\])\}'))
def test_any_plugin_response_gives_a_result_or_an_error(status: int, body: bytes) -> None:
    with contextlib.suppress(DriverError):
        assert decode("Get", status, body, Answer) == Answer()


WORDS = (
    st.sampled_from(["10.0.0.1", "10.0.0.1/8", "::/0", "fe80::1%x", "1.1.1.1/33", "02:00:00:00:00:01", 1]) | st.text()
)


def some_of(*names: str, **others: st.SearchStrategy[object]) -> st.SearchStrategy[object]:
    return st.fixed_dictionaries({}, optional=dict.fromkeys(names, WORDS) | others)


@given(
    some_of("Pool", "Address", Data=some_of("com.docker.network.gateway"))
    | some_of(Interface=some_of("Address", "AddressIPv6", "MacAddress"))
    | some_of("Gateway", "GatewayIPv6", InterfaceName=some_of("SrcName", "DstPrefix"))
    | some_of(StaticRoutes=st.lists(some_of("Destination", "NextHop", "RouteType"), max_size=2))
)
def test_any_answer_of_a_network_plugin_is_refused_or_fit_for_the_kernel(answer: object) -> None:
    async def call(name: str, method: str, request: object, response_type: type[Answer]) -> Answer:
        return decode(method, 200, json.dumps(answer).encode(), response_type)

    async def attach() -> None:
        plugins, options = RemoteNetworks(SimpleNamespace(find=None, call=call)), EndpointOptions()
        with contextlib.suppress(DriverError):
            await plugins.request_address("a", "", "", {})
            await plugins.request_pool(IpamDriver(name="a", address_space=""), Pool(subnet=""), {}, six=False)
        with contextlib.suppress(DriverError):
            created = await plugins.create_endpoint(
                "a", Endpoint(endpoint_id="e", network_id="n", container_id=""), options
            )
            joined, network = (
                await plugins.join("a", created, "", options),
                NetworkSpec(network_id="n", name="", driver="a"),
            )
            join = Join(network=network, endpoint=joined, interface="eth0", default_route=True)
            assert link_settings_request(join, 1)
            assert address_requests(join, 1)

    trio.run(attach)


@given(st.lists(st.binary() | st.integers(1, 20).map(lambda size: b"\x10" + b"\xff" * size + b"\x01")), st.binary())
def test_any_plugin_log_gives_entries_or_an_error(entries: list[bytes], rest: bytes) -> None:
    with contextlib.suppress(DriverError):
        LocalFormat().plugin_entries(b"".join(len(entry).to_bytes(4) + entry for entry in entries) + rest)


async def test_a_managed_plugin_cannot_lead_a_call_to_a_socket_of_the_host(folder: Path) -> None:
    plugins, socket_path = HostPlugins([], 0), folder / "own.sock"
    plugins.register("a", Plugin(name="a", address=f"unix://{socket_path}", folders=(("/", str(folder)),)))
    with Stub(Get=lambda _: {}).serving(socket_path):
        await plugins.call("a", "VolumeDriver.Get", {}, Answer)
    socket_path.symlink_to(folder / "host.sock")
    with Stub().serving(folder / "host.sock") as host, pytest.raises(DriverError, match="not a socket"):
        await plugins.call("a", "VolumeDriver.Get", {}, Answer)
    assert not host.calls
