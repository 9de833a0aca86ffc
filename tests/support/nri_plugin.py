"""An NRI plugin. A container's label with the plugin's name says what it does."""

from __future__ import annotations

import os
import socket

from engine.build.wire import Message, encode
from engine.drivers.plugins import nri_messages as m
from engine.drivers.plugins import ttrpc


def serve(sock: socket.socket, index: str, name: str, known: list[str]) -> None:
    """Answer until the connection ends. known: gets the names of the existing containers."""
    register = ttrpc.Request(method="RegisterPlugin", payload=encode(m.Plugin(index=index, name=name)))
    sock.sendall(ttrpc.framed(ttrpc.INCOMING, 1, ttrpc.REQUEST, register))
    frames, config = ttrpc.Frames(), ""
    for data in iter(lambda: sock.recv(7), b""):
        for channel, stream, body in frames.feed(data):
            if channel == ttrpc.INCOMING:
                continue
            request, answer = ttrpc.read(body, ttrpc.Request), Message()
            if request.method == "Configure":
                config = ttrpc.read(request.payload, m.Configure).config
            elif request.method == "Synchronize":
                known += [one.name for one in ttrpc.read(request.payload, m.Synchronize).containers]
            elif (order := ttrpc.read(request.payload, m.Create).container.labels.get(name)) == "garbage":
                sock.sendall(b"\xff" * 8)
                return
            elif request.method == "CreateContainer":
                answer = m.Created(adjustment=_adjustment(order, config or name))
            else:
                answer = m.Validated(rejects=order == "reject", reason="not here")
            sock.sendall(ttrpc.framed(channel, stream, ttrpc.RESPONSE, ttrpc.Response(payload=encode(answer))))


def _adjustment(order: str, value: str) -> m.Adjustment | None:
    variable = m.Variable(key="SAYS", value=value)
    return {
        "set": m.Adjustment(env=(variable,), mounts=(m.Mount(type="tmpfs", destination="/given"),)),
        "replace": m.Adjustment(env=(m.Variable(key="-SAYS"), variable)),
        "args": m.Adjustment(args=("other",)),
    }.get(order)


if __name__ == "__main__":
    given = socket.socket(fileno=int(os.environ["NRI_PLUGIN_SOCKET"]))
    serve(given, os.environ["NRI_PLUGIN_IDX"], os.environ["NRI_PLUGIN_NAME"], [])
