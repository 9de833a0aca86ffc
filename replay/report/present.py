"""The present, for `replay serve`: running containers with their health, their use of resources, and their output.

It reads through the engine's API, and with `--control` it changes containers there. Samples are kept in memory.
"""

from __future__ import annotations

import http.client
import io
import json
import threading
import time
from collections import deque
from contextlib import suppress
from itertools import pairwise
from typing import Any, NamedTuple

import msgspec

from engine.printable import printable
from replay.log.find_log import RefusedError, ask

INTERVAL_S, SAMPLES_MAX = 5.0, 120
LINES, LINE_LENGTH_MAX = 40, 500
ANSWER_S, CHANGE_S = 30.0, 600.0
ACTIONS = {
    "running": ("stop", "restart", "pause"),
    "paused": ("unpause", "stop"),
    "restarting": ("stop",),
    "created": ("start", "remove"),
    "exited": ("start", "remove"),
    "dead": ("remove",),
}
"""The buttons of a container in each state. A removal uses no force, and keeps the volumes."""
UNANSWERED = (OSError, ValueError, LookupError, http.client.HTTPException)


class _Sample(NamedTuple):
    at_ns: int
    cpu_ns: int
    memory_bytes: int


class Card(msgspec.Struct, frozen=True, kw_only=True):
    """state, status: as in `docker ps`. cpu: percent of one processor, oldest first. memory: bytes, oldest first."""

    id: str
    name: str
    image: str
    state: str
    status: str
    actions: tuple[str, ...]
    cpu: list[float]
    memory: list[int]


class Present:
    """socket: the path of the engine's. controls: allow changes, and list stopped containers too. Safe for threads."""

    def __init__(self, socket: str, *, controls: bool = False) -> None:
        self._socket, self._controls = socket, controls
        self._samples: dict[str, deque[_Sample]] = {}
        self._looking = threading.Lock()
        self.containers: list[Card] | None = None
        """None while the engine does not answer."""

    def keep(self) -> None:
        while True:
            time.sleep(INTERVAL_S)
            self.look()

    def look(self, *, measures: bool = True) -> None:
        with self._looking:
            try:
                rows = json.loads(ask(self._socket, f"/containers/json?all={self._controls:d}", ANSWER_S))
            except UNANSWERED:
                self.containers = None
                return
            self._samples = {row["Id"]: self._samples.get(row["Id"]) or deque(maxlen=SAMPLES_MAX) for row in rows}
            for row in rows:
                if row["State"] not in ("running", "paused", "restarting"):
                    self._samples[row["Id"]].clear()
                elif measures:
                    self._measure(row["Id"])
            self.containers = sorted(map(self._card, rows), key=lambda each: ("remove" in each.actions, each.name))

    def change(self, container_id: str, action: str, client: str) -> None:
        """Ask the engine for one of ACTIONS, and wait. client: the browser's address. Raises one of UNANSWERED."""
        if not self._controls:
            raise RefusedError(403, "the page is read-only; `replay serve --control` allows changes")
        if container_id not in self._samples or not any(action in actions for actions in ACTIONS.values()):
            raise RefusedError(404, "no such container or action")
        method, verb = ("DELETE", "") if action == "remove" else ("POST", f"/{action}")
        ask(self._socket, f"/containers/{container_id}{verb}", CHANGE_S, method, client=client)
        self.look(measures=False)

    def _card(self, row: dict[str, Any]) -> Card:
        samples = self._samples[row["Id"]]
        return Card(
            id=row["Id"],
            name=min(row["Names"], key=len, default="")[1:],
            image=row["Image"],
            state=row["State"],
            status=row["Status"],
            actions=ACTIONS.get(row["State"], ()) if self._controls else (),
            cpu=[max(0, 100 * (b.cpu_ns - a.cpu_ns) / (b.at_ns - a.at_ns)) for a, b in pairwise(samples)],
            memory=[each.memory_bytes for each in samples],
        )

    def _measure(self, container_id: str) -> None:
        samples = self._samples[container_id]
        with suppress(*UNANSWERED):  # it has ended meanwhile
            stats = json.loads(ask(self._socket, f"/containers/{container_id}/stats?stream=0&one-shot=1", ANSWER_S))
            memory = stats["memory_stats"]
            used = memory["usage"] - memory["stats"].get("inactive_file", 0)  # as in `docker stats`
            samples.append(_Sample(time.monotonic_ns(), stats["cpu_stats"]["cpu_usage"]["total_usage"], used))

    def output(self, container_id: str) -> list[str]:
        """Return the last lines of a listed container. Raises one of UNANSWERED."""
        if container_id not in self._samples:
            raise LookupError("no such container")
        path = f"/containers/{container_id}"
        data = ask(self._socket, f"{path}/logs?stdout=1&stderr=1&tail={LINES}", ANSWER_S)
        if not json.loads(ask(self._socket, f"{path}/json", ANSWER_S))["Config"]["Tty"]:
            frames = io.BytesIO(data)
            data = b"".join(frames.read(int.from_bytes(head[4:])) for head in iter(lambda: frames.read(8), b""))
        return [printable(line[:LINE_LENGTH_MAX]) for line in data.decode(errors="replace").splitlines()[-LINES:]]
