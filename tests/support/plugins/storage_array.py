"""The program of a volume plugin that any engine can reach: `python storage_array.py SOCKET FOLDER`.

Each volume is a folder. As on some real arrays, creating a volume again formats it.
"""

import json
import shutil
import socketserver
import sys
from http.server import BaseHTTPRequestHandler
from pathlib import Path


def answer(method: str, name: str, folder: Path) -> dict:
    path = folder / name
    match method:
        case "/Plugin.Activate":
            return {"Implements": ["VolumeDriver"]}
        case "/VolumeDriver.Create":
            shutil.rmtree(path, ignore_errors=True)
            path.mkdir()
        case "/VolumeDriver.Remove":
            shutil.rmtree(path)
        case "/VolumeDriver.Mount" | "/VolumeDriver.Path":
            return {"Mountpoint": str(path)}
        case "/VolumeDriver.Get":
            return {"Volume": {"Name": name, "Mountpoint": str(path)}} if path.exists() else {"Err": "no such volume"}
        case "/VolumeDriver.List":
            return {"Volumes": [{"Name": volume.name, "Mountpoint": str(volume)} for volume in folder.iterdir()]}
        case "/VolumeDriver.Capabilities":
            return {"Capabilities": {"Scope": "local"}}
    return {}


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}") or {}
        document = answer(self.path, request.get("Name", ""), Path(sys.argv[2]))
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(document).encode())


if __name__ == "__main__":
    socketserver.ThreadingUnixStreamServer(sys.argv[1], Handler).serve_forever()
