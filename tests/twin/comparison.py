"""Sends one request to both daemons, and compares the responses, the documents, the data and the events."""

import json
import time
from collections.abc import Callable
from http.client import RemoteDisconnected
from typing import Any
from urllib.parse import urlencode

from tests.support.engine import Daemon
from tests.twin import hosts, requests
from tests.twin.differences import OBJECTS
from tests.twin.inventory import VolumeAliases, inventory
from tests.twin.machine import TwinMachine
from tests.twin.observations import comparable, events, is_at_rest, response, unordered
from tests.twin.twins import Twins

UNORDERED_EVENTS = ("container stop", "container unpause", "daemon condition_raised", "daemon condition_cleared")
"""In dockerd, `stop` races with `die`, and the `unpause` that a signal causes races with `kill`. The engine's
conditions come with time, not with a request."""


class RequestMachine(TwinMachine):
    """The base of the machines that send requests of the API.

    Topics are `<step>.status`, `<step>.body`, `state.containers.<name>` and the like, and `events.<step>`. If both
    requests fail, they are `events.failed_<step>` and `<step>.error`, or `<step>.error_status` for equal messages.

    Attributes:
        prefix: The API version, as the beginning of a path.
        aliases: Names for anonymous volumes, which requests can use.
        exec_ids: The execs that steps have created, unlike those of health checks.
    """

    def __init__(self, twins: Twins) -> None:
        super().__init__(twins)
        self.prefix = f"/v{twins.api_version}"
        self.aliases = VolumeAliases()
        self.exec_ids: set[str] = set()
        self._inventories = twins.both(self._inventory)

    def send(self, topic: str, method: str, path: str, body: object = None, /, **query: object) -> bool:
        """Send a request to both daemons, and compare the responses. Return whether it succeeded."""
        url = self.url(path, query)
        docker, ishmael = self.twins.both(lambda daemon: self.response(daemon, method, url, body))
        self.compare(topic, docker, ishmael)
        return docker["status"] < 400

    def read(self, topic: str, path: str, extract: Callable[[Any], object], /, **query: object) -> None:
        """Send a GET request, and compare what `extract` returns for the body of a successful response."""

        def observe(daemon: Daemon) -> dict[str, Any]:
            result = self.response(daemon, "GET", self.url(path, query))
            return result | {"body": extract(result["body"])} if result["status"] == 200 else result

        self.compare(topic, *self.twins.both(observe))

    def compare(self, topic: str, *responses: dict[str, Any]) -> None:
        """Compare two responses. Status and message of an error are one value, so that a match can name both."""
        failures = sum(response["status"] >= 400 for response in responses)
        if not failures:
            self.twins.compare(topic, *responses)
            return
        bodies = [response["body"] if response["status"] >= 400 else "" for response in responses]
        messages = [body["message"] if isinstance(body, dict) else body and repr(body) for body in bodies]
        lines = [
            f"{response['status']} {message}".strip() for response, message in zip(responses, messages, strict=True)
        ]
        aspect = "status" if failures == 1 else "error_status" if messages[0] == messages[1] else "error"
        self.twins.compare(f"{topic}.{aspect}", *lines)

    def change(self, topic: str, method: str, path: str, body: object = None, /, **query: object) -> tuple[Any, Any]:
        """Send a request that may change something, and return the responses.

        The responses, the states at rest and the events are compared.
        """
        since = time.time()
        responses = self.exchange(method, path, body, **query)
        self.compare(topic, *responses)
        if responses[0]["status"] >= 400 and self.twins.history:
            self.twins.history[-1] += "  # failed"
        self.compare_states()
        self.compare_events(topic if responses[0]["status"] < 400 else f"failed_{topic}", since)
        return responses

    def exchange(self, method: str, path: str, body: object = None, /, **query: object) -> tuple[Any, Any]:
        """Send a request, wait until both daemons are at rest, and check that nothing is lost. Return the responses.

        This comes before any other comparison, because an accepted difference may end the history.
        """
        url = self.url(path, query)

        def send(daemon: Daemon) -> Any:
            result = self.response(daemon, method, url, body)
            daemon.wait_for(lambda: is_at_rest(daemon))
            self.aliases.add_new_volumes(daemon, len(self.twins.history))
            return self.aliases.shown(daemon, result)

        responses = self.twins.both(send)
        docker_before, ishmael_before = self._inventories
        docker, ishmael = self._inventories = self.twins.both(self._inventory)
        lost = {name: docker[name] for name in docker.keys() & ishmael_before.keys() - ishmael.keys()}
        self.twins.compare(f"kept.{OBJECTS}", lost, {})
        if all(
            response["status"] >= 400 for response in responses
        ):  # dockerd leaves the new volumes of a refused create.
            for name in docker.keys() - docker_before.keys() - ishmael.keys():
                self.response(self.twins.docker, "DELETE", f"/volumes/{name.removeprefix('volume ')}")
                del docker[name]
        return responses

    def _inventory(self, daemon: Daemon) -> dict[str, str]:
        return self.aliases.shown(daemon, inventory(daemon))

    def compare_events(self, topic: str, since: float) -> None:
        self.twins.eventually_same(f"events.{topic}", lambda daemon: self._events(daemon, since))

    def compare_states(self) -> None:
        self.twins.both(lambda daemon: daemon.wait_for(lambda: is_at_rest(daemon)))
        self.twins.eventually_same("state", self._state)

    def url(self, path: str, query: dict[str, object]) -> str:
        values = {
            name: json.dumps(value) if isinstance(value, dict | bool) else value
            for name, value in query.items()
            if value is not None
        }
        return f"{self.prefix}{path}?{urlencode(values)}"

    def response(self, daemon: Daemon, method: str, url: str, body: object = None) -> dict[str, Any]:
        if daemon is self.twins.ishmael:
            self.twins.counts["requests"] += 1
        try:
            result = response(daemon, method, *self.aliases.resolved(daemon, [url, body]))
            return comparable(self.aliases.shown(daemon, result), daemon)
        except RemoteDisconnected:  # A handler of dockerd has panicked.
            return {"status": 500, "body": {"message": "<no response>"}}

    def _state(self, daemon: Daemon) -> dict[str, Any]:
        def get(path: str) -> Any:
            return self.response(daemon, "GET", self.prefix + path)["body"]

        rows = {min(row["Names"], key=len)[1:]: row for row in get("/containers/json?all=1") if row["Names"]}
        return {
            "rows": rows,
            "containers": {name: get(f"/containers/{name}/json") for name in rows},
            "networks": {
                row["Name"]: get(f"/networks/{row['Name']}")
                for row in get("/networks")
                if row["Name"] in requests.NETWORKS
            },
            "volumes": {volume["Name"]: volume for volume in get("/volumes")["Volumes"] or ()},
            "images": sorted(row["RepoTags"] or [] for row in get("/images/json")),
            "host": hosts.files(daemon),
            OBJECTS: self._inventory(daemon),
        }

    def _events(self, daemon: Daemon, since: float) -> dict[str, Any]:
        """Return the events by type and action, and their order.

        Probes run at any time, so their execs are left out, and so are the counts of repeated execs.
        The order is left out if several containers have events, because dockerd handles them concurrently.
        """
        messages = [
            message
            for message in self.aliases.shown(daemon, events(daemon, self.prefix, since, time.time()))
            if not message["Action"].startswith("exec_") or message["Actor"]["Attributes"]["execID"] in self.exec_ids
            if message["Action"] != "exec_repeat"
        ]
        actions = [f"{message['Type']} {message['Action'].partition(':')[0]}" for message in messages]
        by_action: dict[str, Any] = {
            action: unordered(
                [message for message, its in zip(messages, actions, strict=True) if its == action], daemon
            )
            for action in actions
        }
        containers = {message["Actor"]["ID"] for message in messages if message["Type"] == "container"}
        ordered = [action for action in actions if action not in UNORDERED_EVENTS]
        return by_action | {"order": ", ".join(ordered if len(containers) < 2 else sorted(ordered))}
