"""One HTTP request to a task's node. The node is not trusted, so its reply is bounded in size and time."""

from collections.abc import Mapping
from http import HTTPStatus
from typing import NamedTuple

import h11
import msgspec
import trio

from engine.drivers.interfaces.peers import PeerGone
from engine.operations.swarm.interfaces import TaskConnection

REPLY_BYTES_MAX = 4 << 20
REPLY_S = 60.0
MESSAGE_LENGTH_MAX = 1024
_SUCCESSES = (HTTPStatus.OK, HTTPStatus.CREATED, HTTPStatus.NO_CONTENT)
_DOCUMENT = msgspec.json.Decoder(dict[str, object])


class Reply(NamedTuple):
    """A node's response. Its headers are dropped, and an error has only a message.

    Attributes:
        document: None if it has no body.
        output: With the status 101, the beginning of the stream.
    """

    status: int
    document: dict[str, object] | None = None
    output: bytes = b""


async def exchange(
    connection: TaskConnection, method: str, target: str, headers: Mapping[str, str], body: bytes
) -> Reply:
    """Send a request, and return the reply. The status can be 101 only if the headers ask for an upgrade.

    Raises:
        PeerGone: The connection has failed, or the reply is late or invalid.
    """
    http = h11.Connection(h11.CLIENT)
    fields = [("Host", "task"), ("Content-Length", str(len(body))), *headers.items()]
    with trio.move_on_after(REPLY_S):
        await connection.send(
            http.send(h11.Request(method=method, target=target, headers=fields)) + http.send(h11.Data(body))
        )
        http.send(h11.EndOfMessage())
        try:
            return await _receive(connection, http)
        except (h11.RemoteProtocolError, ValueError, RecursionError) as error:
            raise PeerGone("its reply is invalid") from error
    raise PeerGone("it does not reply")


async def _receive(connection: TaskConnection, http: h11.Connection) -> Reply:
    status = received = 0
    body = bytearray()
    while True:
        match http.next_event():
            case h11.NEED_DATA:
                data = await connection.receive()
                received += len(data)
                if received > REPLY_BYTES_MAX:
                    raise PeerGone("its reply is too long")
                http.receive_data(data)
            case h11.InformationalResponse(status_code=HTTPStatus.SWITCHING_PROTOCOLS):
                return Reply(HTTPStatus.SWITCHING_PROTOCOLS, output=http.trailing_data[0])
            case h11.Response(status_code=code):
                status = code
            case h11.Data(data=chunk):
                body += chunk
            case h11.EndOfMessage():
                return _validated(status, _DOCUMENT.decode(body) if body else None)
            case _:
                raise PeerGone("its reply is invalid")


def _validated(status: int, document: dict[str, object] | None) -> Reply:
    if status in _SUCCESSES:
        return Reply(status, document)
    message = (document or {}).get("message")
    if HTTPStatus(status) < HTTPStatus.BAD_REQUEST or not isinstance(message, str):
        raise PeerGone("its reply is invalid")
    return Reply(status, {"message": message[:MESSAGE_LENGTH_MAX]})
