"""What a client sees of a daemon, as JSON values that two daemons can have in common."""

import base64
import contextlib
import io
import json
import re
import socket
import struct
import tarfile
from pathlib import Path
from typing import Any

from tests.support.engine import Daemon, UnixConnection
from tests.twin.differences import as_text
from tests.twin.twins import plain

ANONYMOUS = {"X-Registry-Auth": "e30="}
"""Empty credentials, as the CLI sends them. An old dockerd refuses a push without the header."""
IDLE = "sleep 100000"
"""The command in which every container that keeps running ends up."""
PROBE_INTERVAL_NS = 300 * 10**6
"""A health check with this interval has a result when its container is at rest."""
_DURATION = re.compile(r"Less than a second|About a minute|\d+ (?:seconds?|minutes?)")
_INIT_PID = re.compile(r"(?<=FATAL tini \()\d+")
_SIZE = re.compile(r'(size:|"Size":) ?\d+')
_UNORDERED = frozenset(
    {"Ports", "Names", "Volumes", "RepoTags", "ContainersDeleted", "NetworksDeleted", "VolumesDeleted", "ImagesDeleted"}
)
"""Lists that dockerd makes from a map."""
_MEASURED = frozenset({"Pid", "Created", "SpaceReclaimed"})
"""Numbers of which only the sign can be compared."""
_LIMITS = frozenset({"limit", "online_cpus", "num_procs"})
"""The numbers in statistics that are the same in each run."""


def response(daemon: Daemon, method: str, path: str, body: object = None, *, wait: bool = True) -> dict[str, Any]:
    """Send a request. Return its `status`, its decoded `body` with its `separators`, and the `stat` of a path.

    A lone surrogate in the body, such as U+DCFF, is sent as a byte that is not valid UTF-8. Without `wait`, the
    body of a successful response is not read, because it may never end.
    """
    is_json = body is not None and not isinstance(body, bytes)
    payload = json.dumps(body, ensure_ascii=False).encode(errors="surrogateescape") if is_json else body
    with contextlib.closing(UnixConnection(str(daemon.socket))) as connection:
        headers = ANONYMOUS | ({"Content-Type": "application/json"} if is_json else {})
        connection.request(method, path, payload, headers)
        answer = connection.getresponse()
        data = answer.read() if wait or answer.status >= 400 else b""
        result = {"status": answer.status, "body": _decode(answer.getheader("Content-Type", ""), data)}
        if data and "json" in answer.getheader("Content-Type", ""):
            result["separators"] = separators(data)
        if location := answer.getheader("Location"):
            result["location"] = location
        if stat := answer.getheader("X-Docker-Container-Path-Stat"):
            result["stat"] = {key: value for key, value in json.loads(base64.b64decode(stat)).items() if key != "mtime"}
    return result


def attached_run(daemon: Daemon, url: str, name: str, data: bytes) -> dict[str, Any]:
    """Attach at a URL, start the container, send its input, and read its output to the end."""
    with contextlib.closing(UnixConnection(str(daemon.socket))) as connection:
        connection.request("POST", url, headers={"Connection": "Upgrade", "Upgrade": "tcp"})
        answer = connection.getresponse()
        daemon.post(f"/containers/{name}/start")
        if data:
            connection.sock.sendall(data)
            connection.sock.shutdown(socket.SHUT_WR)
        content_type = answer.getheader("Content-Type", "")
        return {"status": answer.status, "type": content_type, "body": _decode(content_type, answer.fp.read())}


def separators(data: bytes) -> list[str]:
    """Return the different texts that follow the JSON messages of a body. Some clients split the body at them."""
    return sorted({text.decode() for text in re.findall(rb"(?<=\S)(?:\s*\n\s*|\s*\Z)", data)})


def _decode(content_type: str, data: bytes) -> object:
    if data and (content_type == "application/x-tar" or data[257:262] == b"ustar"):
        with tarfile.open(fileobj=io.BytesIO(data)) as archive:
            return {
                entry.name: f"{entry.type!r} {entry.mode & 0o7777:o} {entry.uid}:{entry.gid} {entry.size} "
                + entry.linkname
                for entry in archive
            }
    if data[:4] in (b"\1\0\0\0", b"\2\0\0\0"):
        return _demultiplex(data)
    if data.startswith(b'{"status":'):
        return _progress(data)
    if content_type == "application/json":
        with contextlib.suppress(ValueError):
            return json.loads(data)
    return data.decode(errors="backslashreplace")


def _progress(data: bytes) -> list[object]:
    """Return the messages of a pull or push, without those about single layers and without compressed sizes."""
    messages = [json.loads(line) for line in _SIZE.sub(r"\1 0", data.decode()).splitlines()]
    return [message for message in messages if len(message.get("id", "")) != 12]


def _demultiplex(data: bytes) -> dict[str, str]:
    streams = {"stdout": "", "stderr": ""}
    while data:
        stream, size = struct.unpack(">BxxxI", data[:8])
        streams["stdout" if stream == 1 else "stderr"] += data[8 : 8 + size].decode(errors="backslashreplace")
        data = data[8 + size :]
    return streams


def comparable(value: Any, daemon: Daemon, key: str = "") -> Any:
    """Return a document without what differs between two runs of dockerd: durations, pids, and the order of maps."""
    if key in _MEASURED and isinstance(value, int):
        return value > 0
    if key == "Status" and isinstance(value, str):
        return _DURATION.sub("<duration>", value)
    if isinstance(value, str):
        return _INIT_PID.sub("<pid>", value)
    if key == "Health" and isinstance(value, dict):  # The number of probes depends on the time.
        return {"Status": value["Status"]}
    if key == "Mounts" and isinstance(value, list):
        value = {mount.get("Destination") or mount.get("Target", ""): mount for mount in value} or value
    if key == "Containers" and isinstance(value, dict):
        value = {endpoint["Name"]: endpoint for endpoint in value.values()}
    if isinstance(value, dict):
        return {name: comparable(item, daemon, name) for name, item in value.items()}
    if isinstance(value, list):
        items = [comparable(item, daemon) for item in value]
        return unordered(items, daemon) if key in _UNORDERED else items
    return value


def shape(value: Any, key: str = "") -> Any:
    """Return statistics without what was measured."""
    if isinstance(value, dict):
        return {name: shape(item, name) for name, item in value.items()}
    if isinstance(value, list):
        return "<list>"
    return "<number>" if isinstance(value, int) and key not in _LIMITS else value


def unordered(items: list[Any], daemon: Daemon) -> list[Any]:
    """Sort a list. An empty field counts as a missing one, so that this difference does not change the order."""

    def order(item: Any) -> str:
        if isinstance(item, dict):
            item = [item.get("Name"), {key: value for key, value in item.items() if value != ""}]
        return as_text(plain(item, daemon))

    return sorted(items, key=order)


def events(daemon: Daemon, prefix: str, since: float, until: float) -> list[dict[str, Any]]:
    """Return the events between two Unix times, without their own times."""
    _, body = daemon.request("GET", f"{prefix}/events?since={since:.6f}&until={until:.6f}")
    messages = [json.loads(line) | {"separators": separators(line)} for line in body.splitlines(keepends=True)]
    for message in messages:
        del message["time"], message["timeNano"]
        if "execDuration" in message["Actor"]["Attributes"]:
            message["Actor"]["Attributes"]["execDuration"] = "<duration>"
    return messages


def is_at_rest(daemon: Daemon) -> bool:
    """Return whether no container will change its state without a further request."""
    for row in daemon.json("/containers/json?all=1"):
        status, body = daemon.request("GET", f"/containers/{row['Id']}/json")
        if status != 200 or not _container_is_at_rest(json.loads(body)):
            return False
    return True


def _container_is_at_rest(container: dict[str, Any]) -> bool:
    state = container["State"]
    if state["Status"] == "running":
        check = container["Config"].get("Healthcheck") or {}
        if check.get("Interval") == PROBE_INTERVAL_NS:
            expected = "healthy" if check["Test"][-1] == "true" else "unhealthy"
            if state["Health"]["Status"] != expected:
                return False
        # Twice, because a signal may pass from one process to another while they are read.
        return _is_idle(state["Pid"]) and _is_idle(state["Pid"])
    if state["Status"] == "exited":
        return not container["HostConfig"]["AutoRemove"]
    return state["Status"] in ("created", "paused")


def _is_idle(pid: int) -> bool:
    """Return whether a process and its descendants sleep, and the last of them runs `IDLE`."""
    process = Path(f"/proc/{pid}")
    try:
        if "\nState:\tS" not in (process / "status").read_text():
            return False
        if (process / "cmdline").read_text().replace("\0", " ").strip() == IDLE:
            return True
        return any(_is_idle(int(child)) for child in (process / f"task/{pid}/children").read_text().split())
    except FileNotFoundError, ProcessLookupError:
        return False
