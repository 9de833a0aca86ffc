"""The end of a relay, whose socket is closed by the code that has bound it."""

import socket

import pytest
import trio
import trio.testing

from engine.aggregates.values.network.endpoints import PublishedPort
from engine.drivers.linux.network.proxy.routes import Route
from engine.drivers.linux.network.proxy.userland_proxy import Relays


class StopOnWakeUp(trio.abc.Instrument):
    """Cancels a relay and closes its socket after a client has woken it, but before it runs."""

    def __init__(self, scope: trio.CancelScope, bound: socket.socket) -> None:
        self._scope = scope
        self._bound = bound

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        if task.name == "port-relay":
            self._scope.cancel()
            self._bound.close()


async def open_socket(family: int, kind: int) -> trio.socket.SocketType:
    return trio.socket.socket(family, kind)


@pytest.mark.parametrize("protocol", ["tcp", "udp"])
async def test_a_client_that_arrives_as_the_relay_stops_causes_no_error(
    protocol: str, caplog: pytest.LogCaptureFixture
) -> None:
    kind = socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM
    with socket.socket(type=kind) as bound, socket.socket(type=kind) as client:
        bound.bind(("127.0.0.1", 0))
        if protocol == "tcp":
            bound.listen()
        host, number = bound.getsockname()
        port = PublishedPort(host_ip=host, host_port=number, container_port=80, protocol=protocol)
        async with trio.open_nursery() as nursery:
            [scope] = Relays(open_socket).start(nursery, [Route(bound, port, (host, 80))])
            await trio.testing.wait_all_tasks_blocked()
            client.connect((host, number))
            client.send(b"hello")
            trio.lowlevel.add_instrument(StopOnWakeUp(scope, bound))
    assert caplog.text == ""
