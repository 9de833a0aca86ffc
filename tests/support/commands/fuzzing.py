"""Prepares a real engine for random requests."""

import json
from typing import Any

from hypothesis import HealthCheck, Phase, settings

from engine.aggregates.catalog import ALL_DECIDERS
from engine.eventlog.codec import EventCodec
from replay.log.reader import LogReader
from tests.sampling import SAMPLES
from tests.support.engine import Engine

EXAMPLES = SAMPLES
bounded = settings(
    max_examples=EXAMPLES or 6, derandomize=not EXAMPLES, deadline=None, database=None,
    suppress_health_check=list(HealthCheck), phases=[Phase.generate],
)  # fmt: skip
CODEC = EventCodec(event for decider in ALL_DECIDERS for event in decider.events)
NAMES = ("runs", "stopped", "fresh", "paused")
EXECS = ("exec-0", "exec-1")


class Yard:
    """An engine with a container in each state. They are created again when a request has changed them."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.exec_ids: dict[str, str] = {}
        self.told = 0

    def tidy(self) -> None:
        states = {row["Names"][0]: row["State"] for row in self.engine.json("/containers/json?all=1")}
        if states == {"/runs": "running", "/stopped": "exited", "/fresh": "created", "/paused": "paused"}:
            return
        for row in self.engine.json("/containers/json?all=1"):
            self.must("DELETE", f"/containers/{row['Id']}?force=1&v=1", 204, 404, 409)
        self.engine.wait_for(lambda: not self.engine.json("/containers/json?all=1"))
        body = {"Image": "busybox", "Cmd": ["sleep", "1000"], "StopTimeout": 0, "Labels": {"a": "b"}}
        for name in NAMES:
            self.must("POST", f"/containers/create?name={name}", 201, body=body)
            if name != "fresh":
                self.must("POST", f"/containers/{name}/start", 204)
        self.must("POST", "/containers/stopped/kill", 204)
        self.must("POST", "/containers/paused/pause", 204)
        self.engine.wait_for(lambda: self.engine.json("/containers/stopped/json")["State"]["Status"] == "exited")
        execs = [self.must("POST", "/containers/runs/exec", 201, body={"Cmd": ["true"]}) for _ in EXECS]
        self.exec_ids = {name: json.loads(answer)["Id"] for name, answer in zip(EXECS, execs, strict=True)}

    def place(self, target: str) -> str:
        """Replace the names of execs by their current ids: the drawn data must not depend on earlier requests."""
        for name, exec_id in self.exec_ids.items():
            target = target.replace(f"/{name}/", f"/{exec_id}/")
        return target

    def must(self, method: str, path: str, *statuses: int, body: Any = None) -> bytes:
        status, answer = self.engine.request(method, path, body)
        assert status in statuses, (method, path, status, answer)
        return answer

    def position(self) -> int:
        with LogReader(self.engine.data_root / "events.db", CODEC) as log:
            return log.head

    def appended(self, after: int, correlation: str) -> list[str]:
        """Return the names of the events of one request, except the record of its refusal."""
        with LogReader(self.engine.data_root / "events.db", CODEC) as log:
            events = [recorded for recorded in log.events(after=after) if recorded.cause.correlation == correlation]
        return [recorded.event.NAME for recorded in events if recorded.kind != "refusal"]

    def traceback(self) -> str:
        """Return the engine's errors since the last call."""
        text = self.engine.log.read_text()
        new, self.told = text[self.told :], len(text)
        return new if "Traceback" in new else ""
