"""Decodes the requests of BuildKit's clients, within limits and without delaying other clients.

Large requests are decoded in a thread, because counting and converting takes some microseconds for each element.
"""

from collections.abc import Callable

import trio
from google.protobuf.message import Message

from engine.formats.llb.graph import Graph, from_definition
from engine.lib.rpc import grpc
from engine.lib.rpc.grpc import Call, Status
from engine.lib.rpc.messages import decode
from engine.lib.rpc.proto import buildkit_pb2 as pb

REQUEST_BYTES_MAX = 1 << 20
_WITH_A_GRAPH = (pb.SolveRequest, pb.BridgeSolveRequest, pb.ReturnRequest)
"""Requests that contain graphs or results may have the protocol's maximal length."""
_INLINE_BYTES_MAX = 16 << 10
_decoding = trio.CapacityLimiter(1)


async def read_request[M: Message](call: Call, kind: type[M]) -> M:
    """Return the only message of a call. Raises Status(INVALID, EXHAUSTED)."""
    call.messages.bytes_max = grpc.MESSAGE_BYTES_MAX if kind in _WITH_A_GRAPH else REQUEST_BYTES_MAX
    body = await call.messages.one()
    try:
        return await run_decoder(body, lambda: decode(body, kind))
    except ValueError as error:
        raise Status(grpc.INVALID, f"malformed request: {error}") from error


async def read_graph(definition: bytes) -> Graph:
    """Decode and check a `Definition`. Raises Rejected(INVALID)."""
    return await run_decoder(definition, lambda: from_definition(definition))


async def run_decoder[T](body: bytes, decoder: Callable[[], T]) -> T:
    """Run the decoder of a body, in a thread if the body is large."""
    if len(body) <= _INLINE_BYTES_MAX:
        return decoder()
    return await trio.to_thread.run_sync(decoder, limiter=_decoding)
