"""Gives `replay serve` the live data that the log lacks, such as the resource usage and the output of containers.

It reads the data through the engine's API. With `--control`, it also sends the user's actions to that API. Usage
samples are kept in memory.
"""

import http.client
import json
import threading
import time
from collections import deque
from contextlib import suppress
from itertools import pairwise
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

import msgspec

from replay.log.find_log import HttpStatusError, request_engine
from replay.report.disk_usage import disk_usage
from replay.report.output_lines import displayed
from replay.report.output_search import ContainerOutput, Excerpt

INTERVAL_S = 5.0
SAMPLES_MAX = 120
SILENCE_MAX_S = 3 * INTERVAL_S
"""After this time without an answer, including the pause between polls, the page says that the engine is offline."""
READ_TIMEOUT_S = 30.0
ACTION_TIMEOUT_S = 600.0
ACTIONS = {
    "running": ("stop", "restart", "pause"),
    "paused": ("unpause", "stop"),
    "restarting": ("stop",),
    "created": ("start", "remove"),
    "exited": ("start", "remove"),
    "dead": ("remove",),
}
"""The buttons of a container in each state. A removal uses no force, and keeps the volumes."""
ENGINE_ERRORS = (OSError, ValueError, LookupError, http.client.HTTPException)


class _Sample(NamedTuple):
    at_ns: int
    cpu_ns: int
    memory_bytes: int


class LiveContainer(msgspec.Struct, frozen=True, kw_only=True):
    """The live data on a container's card in the web console, which comes from the engine's API and not from the log.

    Attributes:
        actions: The actions that get a button.
        cpu: The CPU use in percent of one processor, oldest first.
        memory: The memory use in bytes, oldest first.
        probe_output: What the last health check of an unhealthy container has printed. The log has it only encrypted.
    """

    id: str
    actions: tuple[str, ...]
    cpu: list[float]
    memory: list[int]
    probe_output: str = ""


class ContainerMonitor:
    """Polls an engine for its containers. Safe for threads.

    Requests to the engine raise one of ENGINE_ERRORS.

    Args:
        socket: The path of the engine's unix socket.
        controls: Whether the browser may change things, such as stopping a container (`--control`).
    """

    def __init__(self, socket: str, *, controls: bool = False) -> None:
        self._socket = socket
        self._controls = controls
        self._samples: dict[str, deque[_Sample]] = {}
        self._lock = threading.Lock()
        self._containers: list[LiveContainer] | None = None
        self._answered_at = 0.0

    @property
    def containers(self) -> list[LiveContainer] | None:
        """The containers from the last poll; None if it failed, or after `SILENCE_MAX_S` seconds without an answer."""
        return self._containers if time.monotonic() - self._answered_at < SILENCE_MAX_S else None

    def poll_forever(self) -> None:
        while True:
            time.sleep(INTERVAL_S)
            self.refresh()

    def refresh(self, *, take_samples: bool = True) -> None:
        with self._lock:
            try:
                rows = self._poll("/containers/json?all=1")
            except ENGINE_ERRORS:
                self._containers = None
                return
            self._samples = {row["Id"]: self._samples.get(row["Id"]) or deque(maxlen=SAMPLES_MAX) for row in rows}
            for row in rows:
                if row["State"] not in ("running", "paused", "restarting"):
                    self._samples[row["Id"]].clear()
                elif take_samples:
                    self._measure(row["Id"])
            self._containers = [self._live_container(row) for row in rows]

    def change(self, container_id: str, action: str, client: str) -> None:
        """Ask the engine to perform an action on a container, such as `stop`, and wait until it is done.

        `client` is the address of the browser that asked for the action.
        """
        self._check_controls()
        if container_id not in self._samples or not any(action in actions for actions in ACTIONS.values()):
            raise HttpStatusError(404, "no such container or action")
        method, verb = ("DELETE", "") if action == "remove" else ("POST", f"/{action}")
        request_engine(self._socket, f"/containers/{container_id}{verb}", ACTION_TIMEOUT_S, method, client=client)
        self.refresh(take_samples=False)

    def listing(self, target: str) -> dict[str, object]:
        """Fetch a list from the engine's API path `target`, and return it under the key `items`.

        The key `controls` says whether the page may offer actions on the items.
        """
        return {"items": json.loads(request_engine(self._socket, target, READ_TIMEOUT_S)), "controls": self._controls}

    def disk_usage(self) -> dict[str, object]:
        """Return what uses the disk. That takes as long as the engine needs to walk through all volumes."""
        return disk_usage(lambda target: json.loads(request_engine(self._socket, target, ACTION_TIMEOUT_S)))

    def undo(self, removal_id: str, client: str) -> object:
        """Ask the engine to restore the objects of one removal, as `docker undo` does, and return its answer.

        `client` is the address of the browser that asked for it.
        """
        self._check_controls()
        if not removal_id:  # The engine would choose a removal itself.
            raise HttpStatusError(404, "no such removal")
        target = f"/undo/restore?{urlencode({'name': removal_id})}"
        return json.loads(request_engine(self._socket, target, ACTION_TIMEOUT_S, "POST", client=client))

    def roll_back(
        self, name: str, number: str, revision: str, client: str, *, with_data: bool, dry_run: bool
    ) -> object:
        """Ask the engine to roll the Compose project `name` back to before its upgrade `number`, and return the answer.

        `client` is the address of the browser that asked for it. `revision` comes from an earlier dry run: the engine
        refuses if the project has changed since then. An empty `revision` skips that check.
        """
        self._check_controls()
        if not number.isdecimal():  # The engine would choose an upgrade itself.
            raise HttpStatusError(404, "no such upgrade")
        query = urlencode({"to": number, "revision": revision, "with-data": int(with_data), "dry-run": int(dry_run)})
        target = f"/upgrades/{quote(name, safe='')}/rollback?{query}"
        return json.loads(request_engine(self._socket, target, ACTION_TIMEOUT_S, "POST", client=client))

    def _check_controls(self) -> None:
        if not self._controls:
            raise HttpStatusError(403, "the page is read-only; `replay serve --control` allows changes")

    def _poll(self, target: str) -> Any:
        answer = json.loads(request_engine(self._socket, target, READ_TIMEOUT_S))
        self._answered_at = time.monotonic()
        return answer

    def _live_container(self, row: dict[str, Any]) -> LiveContainer:
        samples = self._samples[row["Id"]]
        return LiveContainer(
            id=row["Id"],
            actions=ACTIONS.get(row["State"], ()) if self._controls else (),
            cpu=[round(max(0, 100 * (b.cpu_ns - a.cpu_ns) / (b.at_ns - a.at_ns)), 1) for a, b in pairwise(samples)],
            memory=[sample.memory_bytes for sample in samples],
            probe_output=self._probe_output(row["Id"]) if row["Status"].endswith("(unhealthy)") else "",
        )

    def _probe_output(self, container_id: str) -> str:
        with suppress(*ENGINE_ERRORS):  # it has ended meanwhile
            output = self._poll(f"/containers/{container_id}/json")["State"]["Health"]["Log"][-1]["Output"]
            return displayed(" ".join(output.split()))
        return ""

    def _measure(self, container_id: str) -> None:
        samples = self._samples[container_id]
        with suppress(*ENGINE_ERRORS):  # it has ended meanwhile
            stats = self._poll(f"/containers/{container_id}/stats?stream=0&one-shot=1")
            memory = stats["memory_stats"]
            used = memory["usage"] - memory["stats"].get("inactive_file", 0)  # as in `docker stats`
            samples.append(_Sample(time.monotonic_ns(), stats["cpu_stats"]["cpu_usage"]["total_usage"], used))

    def output(self, container_id: str, text: str) -> Excerpt:
        """Return a container's last lines of output that contain `text`.

        Raises LookupError if the last poll did not list the container.
        """
        if container_id not in self._samples:
            raise LookupError("no such container")
        config = json.loads(request_engine(self._socket, f"/containers/{container_id}/json", READ_TIMEOUT_S))["Config"]
        output = ContainerOutput(
            socket=self._socket, timeout_s=READ_TIMEOUT_S, container_id=container_id, has_tty=config["Tty"]
        )
        return output.search(text)
