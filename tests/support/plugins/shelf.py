"""The program of a managed plugin: each volume is a tmpfs, and containers' output is appended to /out/log."""

import json
import os
import signal
import socket
import socketserver
import subprocess
from http.server import BaseHTTPRequestHandler


def answer(method: str, request: dict) -> dict:
    path = f"/shelf/{request.get('Name')}"
    match method:
        case "/VolumeDriver.Create":
            script = f"mkdir {path} && mount -t tmpfs shelf {path} && echo $GREETING $(cat /version) >{path}/hello"
            subprocess.run(["/bin/sh", "-c", script], check=True, env={**os.environ, "PATH": "/bin"})
        case "/VolumeDriver.Remove":
            subprocess.run(["/bin/umount", path], check=True)
            os.rmdir(path)
        case "/VolumeDriver.Mount":
            return {"Mountpoint": "/shelf/../../.." if request["Name"] == "escape" else path}
        case "/VolumeDriver.Get":
            return {"Volume": {"Status": {"born": BORN}}} if os.path.exists(path) else {"Err": "no"}
        case "/LogDriver.StartLogging":
            with open(request["File"]) as pipe, open("/out/log", "a") as log:
                subprocess.Popen(["/bin/cat"], stdin=pipe, stdout=log)
        case "/MetricsCollector.StartMetrics":
            with socket.socket(socket.AF_UNIX) as engine, open("/out/metrics", "ab") as file:
                engine.connect("/run/docker/metrics.sock")
                engine.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
                file.write(engine.makefile("rb").read())
        case "/MetricsCollector.StopMetrics":
            os.rename("/out/metrics", "/out/collected")
    return {}


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])) or "{}")
        if request.get("Name") == "poison":
            os._exit(1)
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(answer(self.path, request)).encode())


if __name__ == "__main__":
    BORN = os.urandom(8).hex()
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    socketserver.UnixStreamServer("/run/docker/plugins/shelf.sock", Handler).serve_forever()
