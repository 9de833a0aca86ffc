"""What a peer's window updates and headers cost."""

import h2.connection
import h2.events
import h2.settings
import trio
import trio.testing

from engine.lib.concurrency.quotas import Limits, Quotas
from engine.lib.rpc.http2 import Connection, Stream
from tests.deadlines import DEADLINE_S

STREAMS = 100
RESPONSE_BYTES = 10_000


class StepCounter(trio.abc.Instrument):
    steps = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.steps += 1


async def respond(stream: Stream) -> None:
    stream.send_headers([(":status", "200")])
    await stream.send(bytes(RESPONSE_BYTES), end=True)


async def test_a_window_update_wakes_only_the_streams_that_it_has_room_for(nursery: trio.Nursery) -> None:
    local_end, remote_end = trio.testing.memory_stream_pair()
    await nursery.start(Connection(remote_end, respond).run)
    client = h2.connection.H2Connection()
    client.initiate_connection()

    async def exchange() -> int:
        """Send the client's frames, and return how many responses have ended."""
        await local_end.send_all(client.data_to_send())
        await trio.testing.wait_all_tasks_blocked()
        events = client.receive_data(await local_end.receive_some())
        return sum(isinstance(event, h2.events.StreamEnded) for event in events)

    for number in range(1, 2 * STREAMS, 2):
        client.send_headers(number, [(":method", "GET"), (":path", "/"), (":scheme", "http"), (":authority", "a")])
    ended = await exchange()
    counter = StepCounter()
    trio.lowlevel.add_instrument(counter)
    client.increment_flow_control_window(1)
    ended += await exchange()
    assert counter.steps < STREAMS / 2

    client.increment_flow_control_window(STREAMS * RESPONSE_BYTES)
    assert ended + await exchange() == STREAMS


async def test_a_new_initial_window_wakes_only_the_streams_that_wait_for_it(nursery: trio.Nursery) -> None:
    async def serve(stream: Stream) -> None:
        await (respond(stream) if stream.id == 1 else stream.receive())

    local_end, remote_end = trio.testing.memory_stream_pair()
    await nursery.start(Connection(remote_end, serve).run)
    client = h2.connection.H2Connection()
    client.initiate_connection()

    async def set_window(size: int) -> list[h2.events.Event]:
        client.update_settings({h2.settings.SettingCodes.INITIAL_WINDOW_SIZE: size})
        await local_end.send_all(client.data_to_send())
        await trio.testing.wait_all_tasks_blocked()
        return client.receive_data(await local_end.receive_some())

    await set_window(0)
    for number in range(1, 2 * STREAMS, 2):
        client.send_headers(number, [(":method", "GET"), (":path", "/"), (":scheme", "http"), (":authority", "a")])
    await set_window(0)
    counter = StepCounter()
    trio.lowlevel.add_instrument(counter)
    assert any(isinstance(event, h2.events.StreamEnded) for event in await set_window(RESPONSE_BYTES))
    assert counter.steps < STREAMS / 2


async def test_a_connection_ends_when_its_headers_exceed_the_quota_of_its_client() -> None:
    local_end, remote_end = trio.testing.memory_stream_pair()
    client = h2.connection.H2Connection()
    client.initiate_connection()
    request = [(":method", "GET"), (":path", "/"), (":scheme", "http"), (":authority", "a")]
    for number in range(1, 80, 2):
        client.send_headers(number, request + [("x-long", "a" * 3000)] * 16)
    await local_end.send_all(client.data_to_send())
    with (
        Quotas(Limits(client_memory_bytes=1 << 20)).admit("client").new_charge() as charge,
        trio.fail_after(DEADLINE_S),
    ):
        await Connection(remote_end, respond, header_charge=charge).run()
