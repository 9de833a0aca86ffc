"""The present, for `replay serve`: running containers with their health, their use of resources, and their output.

It only reads, through the engine's API. Samples are kept in memory.
"""

from __future__ import annotations

import http.client
import io
import json
import time
from collections import deque
from contextlib import suppress
from itertools import pairwise
from typing import NamedTuple

import msgspec

from engine.printable import printable
from replay.find_log import ask

INTERVAL_S, SAMPLES_MAX = 5.0, 120
LINES, LINE_LENGTH_MAX = 40, 500
ANSWER_S = 30.0
UNANSWERED = (OSError, ValueError, LookupError, http.client.HTTPException)


class _Sample(NamedTuple):
    at_ns: int
    cpu_ns: int
    memory_bytes: int


class Running(msgspec.Struct, frozen=True, kw_only=True):
    """status: as in `docker ps`. cpu: percent of one processor, oldest first. memory: bytes, oldest first."""

    id: str
    name: str
    image: str
    status: str
    cpu: list[float]
    memory: list[int]


class Present:
    """socket: the path of the engine's. `keep` runs in a thread; other threads read."""

    def __init__(self, socket: str) -> None:
        self._socket = socket
        self._samples: dict[str, deque[_Sample]] = {}
        self.running: list[Running] | None = None
        """None while the engine does not answer."""

    def keep(self) -> None:
        while True:
            time.sleep(INTERVAL_S)
            self.look()

    def look(self) -> None:
        try:
            rows = json.loads(ask(self._socket, "/containers/json", ANSWER_S))
        except UNANSWERED:
            self.running = None
            return
        self._samples = {row["Id"]: self._samples.get(row["Id"]) or deque(maxlen=SAMPLES_MAX) for row in rows}
        found = []
        for row in rows:
            samples = self._sampled(row["Id"])
            cpu = [max(0, 100 * (b.cpu_ns - a.cpu_ns) / (b.at_ns - a.at_ns)) for a, b in pairwise(samples)]
            name, memory = min(row["Names"], key=len)[1:], [each.memory_bytes for each in samples]
            found.append(
                Running(id=row["Id"], name=name, image=row["Image"], status=row["Status"], cpu=cpu, memory=memory)
            )
        self.running = sorted(found, key=lambda each: each.name)

    def _sampled(self, container_id: str) -> deque[_Sample]:
        samples = self._samples[container_id]
        with suppress(*UNANSWERED):  # it has ended meanwhile
            stats = json.loads(ask(self._socket, f"/containers/{container_id}/stats?stream=0&one-shot=1", ANSWER_S))
            memory = stats["memory_stats"]
            used = memory["usage"] - memory["stats"].get("inactive_file", 0)  # as in `docker stats`
            samples.append(_Sample(time.monotonic_ns(), stats["cpu_stats"]["cpu_usage"]["total_usage"], used))
        return samples

    def output(self, container_id: str) -> list[str]:
        """Return the last lines of a running container. Raises one of UNANSWERED."""
        if container_id not in self._samples:
            raise LookupError("no such container is running")
        path = f"/containers/{container_id}"
        data = ask(self._socket, f"{path}/logs?stdout=1&stderr=1&tail={LINES}", ANSWER_S)
        if not json.loads(ask(self._socket, f"{path}/json", ANSWER_S))["Config"]["Tty"]:
            frames = io.BytesIO(data)
            data = b"".join(frames.read(int.from_bytes(head[4:])) for head in iter(lambda: frames.read(8), b""))
        return [printable(line[:LINE_LENGTH_MAX]) for line in data.decode(errors="replace").splitlines()[-LINES:]]
