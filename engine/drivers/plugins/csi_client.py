"""One call of a CSI plugin: gRPC on a connection of its own, with limits of time and size."""

import json

import trio
from google.protobuf.message import Message

from engine.drivers.plugins.sockets import pinned
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.rpc import grpc
from engine.lib.rpc.http2 import Connection, StreamClosedError
from engine.lib.rpc.messages import decode, encode

CALL_S = 120
ANSWER_BYTES_MAX = 64 << 10
MESSAGE_LENGTH_MAX = 512
_ERROR_KINDS = {
    grpc.NOT_FOUND: ErrorKind.NOT_FOUND,
    **dict.fromkeys(
        (grpc.INVALID, grpc.EXISTS, grpc.DENIED, grpc.OUT_OF_RANGE, grpc.UNIMPLEMENTED, grpc.UNAUTHENTICATED),
        ErrorKind.INVALID,
    ),
}


async def call[M: Message](address: str, method: str, request: Message, answer: type[M]) -> M:
    """Call a method, such as `Node/NodeGetInfo`, at `unix://PATH`.

    Raises:
        DriverError: Its message has none of the request's secrets.
    """
    try:
        with trio.fail_after(CALL_S), pinned(address.removeprefix("unix://")) as path:
            outcome = await _exchange(path, method, encode(request))
        if isinstance(outcome, bytes):
            return decode(outcome, answer)
    except trio.TooSlowError:
        outcome = grpc.Status(grpc.DEADLINE, "context deadline exceeded")
    except OSError as error:
        outcome = grpc.Status(grpc.UNAVAILABLE, f"cannot connect to the plugin: {error.strerror or error}")
    except ValueError as error:
        outcome = grpc.Status(grpc.INTERNAL, f"invalid response: {error}")
    name = method.partition("/")[2]
    message = outcome.message or f"status {outcome.code}"
    values = (value.decode(errors="replace") for value in getattr(request, "secrets", {}).values())
    lines = (line.strip() for value in values for line in value.splitlines())
    secrets = {form for line in lines for form in (line, json.dumps(line, ensure_ascii=False)[1:-1])}
    for secret in sorted(filter(None, secrets), key=len, reverse=True):
        message = message[:ANSWER_BYTES_MAX].replace(secret, "***")
    message = "".join(character if character.isprintable() else " " for character in message[:MESSAGE_LENGTH_MAX])
    raise DriverError(name, f"{name}: {message}", kind=_ERROR_KINDS.get(outcome.code, ErrorKind.SYSTEM), retriable=True)


async def _exchange(path: str, method: str, request: bytes) -> bytes | grpc.Status:
    # A status is returned, because the nursery would wrap it.
    async with await trio.open_unix_socket(path) as stream, trio.open_nursery() as nursery:
        connection = Connection(stream)
        await nursery.start(connection.run)
        outcome: bytes | grpc.Status
        try:
            outcome = await grpc.Caller(connection).call(
                f"/csi.v1.{method}", request, (("grpc-timeout", f"{CALL_S}S"),)
            )
            if len(outcome) > ANSWER_BYTES_MAX:
                outcome = grpc.Status(grpc.INTERNAL, f"the response is longer than {ANSWER_BYTES_MAX} bytes")
        except grpc.Status as status:
            outcome = status
        except StreamClosedError as gone:
            outcome = grpc.Status(grpc.UNAVAILABLE, str(gone))
        nursery.cancel_scope.cancel()
    return outcome
