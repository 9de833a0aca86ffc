"""The program of a managed plugin of any kind: it passes each connection on to a `Stub` at /stub/plugin.sock."""

import contextlib
import select
import signal
import socket
import socketserver
import sys


class Handler(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        with socket.socket(socket.AF_UNIX) as stub, contextlib.suppress(OSError):
            stub.connect("/stub/plugin.sock")
            peers = {stub: self.request, self.request: stub}
            while True:
                for source in select.select(list(peers), [], [])[0]:
                    if not (data := source.recv(65536)):
                        return
                    peers[source].sendall(data)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    socketserver.ThreadingUnixStreamServer("/run/docker/plugins/relay.sock", Handler).serve_forever()
