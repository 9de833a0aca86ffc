"""A gRPC client and server that are joined in memory."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio
import trio.testing

from engine.lib.rpc import grpc
from engine.lib.rpc.grpc import Caller, Method, Status
from engine.lib.rpc.http2 import Connection


@asynccontextmanager
async def joined(**methods: Method) -> AsyncIterator[Caller]:
    """Yield a client of a server with these methods."""
    local_end, remote_end = trio.testing.memory_stream_pair()
    table = {f"/{name}": method for name, method in methods.items()}
    server = Connection(remote_end, grpc.server(table, lambda error: Status(grpc.INTERNAL, repr(error))))
    client = Connection(local_end)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(server.run)
        await nursery.start(client.run)
        yield Caller(client)
        nursery.cancel_scope.cancel()
