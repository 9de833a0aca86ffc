"""An NRI plugin. A container's label with the plugin's name says what it does."""

import os
import socket

from engine.lib.rpc import ttrpc
from engine.lib.rpc.messages import encode
from engine.lib.rpc.proto import nri_pb2 as pb
from engine.lib.rpc.proto import ttrpc_pb2


def serve(sock: socket.socket, index: str, name: str, known: list[str]) -> None:
    """Answer until the connection ends. `known` receives the names of the existing containers."""
    register = ttrpc_pb2.Request(method="RegisterPlugin", payload=encode(pb.Plugin(index=index, name=name)))
    sock.sendall(ttrpc.framed(ttrpc.INCOMING, 1, ttrpc.REQUEST, register))
    frames, config = ttrpc.Frames(), ""
    for data in iter(lambda: sock.recv(7), b""):
        for channel, stream, body in frames.feed(data):
            if channel == ttrpc.INCOMING:
                continue
            request, answer = ttrpc.read(body, ttrpc_pb2.Request), pb.Synchronized()
            if request.method == "Configure":
                config = ttrpc.read(request.payload, pb.Configure).config
            elif request.method == "Synchronize":
                known += [container.name for container in ttrpc.read(request.payload, pb.Synchronize).containers]
            elif (order := ttrpc.read(request.payload, pb.Create).container.labels.get(name)) == "garbage":
                sock.sendall(b"\xff" * 8)
                return
            elif request.method == "CreateContainer":
                answer = pb.Created(adjustment=_adjustment(order, config or name))
            else:
                answer = pb.Validated(rejects=order == "reject", reason="not here")
            sock.sendall(ttrpc.framed(channel, stream, ttrpc.RESPONSE, ttrpc_pb2.Response(payload=encode(answer))))


def _adjustment(order: str, value: str) -> pb.Adjustment | None:
    variable = pb.Variable(key="SAYS", value=value)
    return {
        "set": pb.Adjustment(env=(variable,), mounts=(pb.Mount(type="tmpfs", destination="/given"),)),
        "replace": pb.Adjustment(env=(pb.Variable(key="-SAYS"), variable)),
        "args": pb.Adjustment(args=("other",)),
    }.get(order)


if __name__ == "__main__":
    given = socket.socket(fileno=int(os.environ["NRI_PLUGIN_SOCKET"]))
    serve(given, os.environ["NRI_PLUGIN_IDX"], os.environ["NRI_PLUGIN_NAME"], [])
