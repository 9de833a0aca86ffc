"""However a request is spelled, the engine accepts what dockerd accepts, and gives it the same meaning.

The trial tries every spelling of spellings.py, in the order of its seed. Each daemon is a swarm of one node.
"""

import os
import random
import re
from collections.abc import Callable, Iterable, Iterator
from http.client import RemoteDisconnected
from typing import Any
from urllib.parse import urlencode

import pytest

from tests.sampling import SEED, sample_size
from tests.support.engine import Daemon
from tests.support.spec import OPERATIONS, Operation, named
from tests.twin import spellings
from tests.twin.differences import OBJECTS, as_text
from tests.twin.inventory import VolumeAliases, inventory
from tests.twin.machine import TwinMachine, step, trial
from tests.twin.observations import IDLE, comparable, is_at_rest, response, unordered
from tests.twin.spellings import Place, name_forms, spelled, without_empty_fields
from tests.twin.twins import CURRENT_VERSION, Twins, running_twins

pytestmark = [pytest.mark.root, pytest.mark.slow]

ONLY = os.environ.get("ISHMAEL_TWIN_ONLY", "")
"""A regular expression that selects steps of the trial."""
LABEL = "k_"
"""Also the value of filters. No random id begins with it."""
LABELS = {LABEL: "v"}
CONTAINER = {"Image": "busybox", "Cmd": IDLE.split(), "StopTimeout": 0, "Labels": LABELS}
SERVICE = {"TaskTemplate": {"ContainerSpec": {"Image": "busybox"}}, "Mode": {"Replicated": {"Replicas": 0}}}
SECRET = {"Data": "c2VjcmV0", "Labels": LABELS}
WORLD = {
    "networks": ("na", {"Name": "na", "Labels": LABELS, "IPAM": {"Config": [{"Subnet": "10.77.0.0/24"}]}}),
    "volumes": ("va", {"Name": "va", "Labels": LABELS}),
    "containers": ("xa", CONTAINER | {"HostConfig": {"NetworkMode": "none"}}),
    "secrets": ("sa", SECRET | {"Name": "sa"}),
    "configs": ("ca", SECRET | {"Name": "ca"}),
    "services": ("web", SERVICE | {"Name": "web", "Labels": LABELS}),
}
"""The objects that exist before each step: their names and bodies, by the first word of their paths."""
BODIES = {
    "POST /containers/create": (CONTAINER, "/containers/new/json"),
    "POST /containers/{id}/update": ({}, "/containers/xa/json"),
    "POST /containers/{id}/exec": ({"Cmd": ["true"]}, ""),
    "POST /commit": ({}, "/images/new/json"),
    "POST /volumes/create": ({"Name": "new"}, "/volumes/new"),
    "POST /networks/create": ({"Name": "new", "IPAM": {"Config": [{"Subnet": "10.77.1.0/24"}]}}, "/networks/new"),
    "POST /networks/{id}/connect": ({"Container": "xb"}, "/containers/xb/json"),
    "POST /networks/{id}/disconnect": ({"Container": "xb"}, "/containers/xb/json"),
    "POST /secrets/create": (SECRET | {"Name": "new"}, "/secrets/new"),
    "POST /configs/create": (SECRET | {"Name": "new"}, "/configs/new"),
    "POST /services/create": (SERVICE | {"Name": "new"}, "/services/new"),
}
"""A valid body of each operation, and the path of the document that shows its effect."""
EXAMPLES = {
    "ExposedPorts": {"80/tcp": {}},
    "PortBindings": {"80/tcp": [{"HostIp": "127.0.0.1", "HostPort": "8080"}]},
    "Volumes": {"/anon": {}},
    "Mounts": [{"Type": "volume", "Source": "va", "Target": "/v"}],
    "Binds": ["va:/v"],
    "Tmpfs": {"/t": "size=1m"},
    "Env": ["A=1"],
    "Cmd": ["true"],
    "Entrypoint": ["env"],
    "Shell": ["sh"],
    "Healthcheck": {"Test": ["NONE"]},
    "Labels": {"k": "v"},
    "CapAdd": ["NET_ADMIN"],
    "CapDrop": ["CHOWN"],
    "Dns": ["192.0.2.53"],
    "Sysctls": {"net.ipv4.ip_forward": "1"},
    "Ulimits": [{"Name": "nofile", "Soft": 100, "Hard": 200}],
    "Devices": [{"PathOnHost": "/dev/null", "PathInContainer": "/dev/other", "CgroupPermissions": "rwm"}],
    "EndpointsConfig": {"na": {}},
}
QUERIES = {
    "stats": {"stream": 0, "one-shot": 1},
    "logs": {"stdout": 1},
    "archive": {"path": "/tmp"},
    "rename": {"name": "new"},
    "tag": {"repo": "new"},
    "resize": {"w": 80, "h": 24},
    "events": {"since": 1, "until": 2},
    "commit": {"container": "xa", "repo": "new"},
    "create": {"name": "new"},
}
"""The parameters that a route needs, by the last word of its path."""
NEED_MORE = ("/swarm", "/build", "/images/create", "/images/load", "/images/search", "/auth", "/dist", "/session")
"""These need a registry, a stream or a second node. Other tests compare them."""
ROUTES = [
    operation
    for operation in OPERATIONS
    if operation.path == "/build/prune"
    or not (operation.path.startswith(NEED_MORE) or operation.path.endswith(("/push", "/ws")))
]
NAMES_IN_BODIES: dict[str, tuple[str, Callable[[str], dict[str, Any]]]] = {
    "Image": ("images", lambda name: {"Image": name}),
    "VolumesFrom": ("containers", lambda name: {"HostConfig": {"VolumesFrom": [name]}}),
    "PidMode": ("containers", lambda name: {"HostConfig": {"PidMode": f"container:{name}"}}),
    "Binds": ("volumes", lambda name: {"HostConfig": {"Binds": [f"{name.lstrip('/')}:/v"]}}),
    "NetworkMode": ("networks", lambda name: {"HostConfig": {"NetworkMode": name}}),
}
REQUESTED = ("Config", "HostConfig", "Mounts", "Spec", "Labels", "Options", "IPAM", "Internal", "Driver", "Name")
"""The parts of documents that show how a body was understood."""


def _document_path(kind: str, name: str) -> str:
    return f"/{kind}/{name}/json" if kind in ("containers", "images") else f"/{kind}/{name}"


class SpellingMachine(TwinMachine):
    """Each step sends one request to daemons that have the objects of `WORLD`, and the running container `xb`.

    Topics are `body`, `name`, `query`, `filter` and `version`. The messages of errors are not compared, and where
    dockerd answers 500, the engine may blame the client.
    """

    def __init__(self, twins: Twins) -> None:
        super().__init__(twins)
        self._prefix = f"/v{twins.api_version}"
        twins.both(self._prepare)

    def _prepare(self, daemon: Daemon) -> None:
        for kind, (name, body) in WORLD.items():
            if daemon.request("GET", _document_path(kind, name))[0] == 404:
                daemon.post(f"/{kind}/create?name={name}", body)
        if daemon.request("POST", "/containers/create?name=xb", CONTAINER)[0] == 201:
            daemon.post("/containers/xb/start")

    def restore(self, route: str) -> None:
        """Take back what a request to a route may have changed, which is faster than to begin again."""

        def restore(daemon: Daemon) -> None:
            kind = route.split("/")[1]
            if "connect" in route:
                daemon.request("POST", "/networks/na/disconnect", {"Container": "xb"})
            elif kind in WORLD and not route.endswith("/create"):
                daemon.request("DELETE", f"/{kind}/{WORLD[kind][0]}?force=1")
            self.twins.remove_objects(daemon, but={"xb", *(name for name, _ in WORLD.values())})
            self._prepare(daemon)

        self.twins.both(restore)

    def _send(self, daemon: Daemon, method: str, path: str, body: object = None, /, **query: object) -> dict[str, Any]:
        query = QUERIES.get(path.rpartition("/")[2], {}) | query
        url = f"{path}?{urlencode(query, errors='surrogateescape')}"
        may_not_end = path.endswith(("/stats", "/logs", "/events", "/wait", "/attach"))
        try:
            return response(daemon, method, url, body, wait=not may_not_end)
        except RemoteDisconnected:  # A handler of dockerd has panicked.
            return {"status": 500, "body": ""}

    def _outcome(self, daemon: Daemon, result: dict[str, Any], **seen: object) -> dict[str, Any]:
        """Return the status of a response, and what is seen after a success."""
        self.twins.counts["requests"] += daemon is self.twins.ishmael
        if result["status"] >= 400:
            message = result["body"].get("message") if isinstance(result["body"], dict) else result["body"]
            return {"status": result["status"], "message": f"{result['status']} {message}"}
        return {"status": result["status"], "location": result.get("location", "").partition("?")[0], **seen}

    def _compare(self, topic: str, observe: Callable[[Daemon], dict[str, Any]]) -> None:
        self._compare_outcomes(topic, *self.twins.both(observe))

    def _compare_outcomes(self, topic: str, docker: dict[str, Any], ishmael: dict[str, Any]) -> None:
        if docker["status"] == ishmael["status"] < 400:
            self.twins.compare(topic, docker, ishmael)
        elif docker["status"] != ishmael["status"] and not (docker["status"] == 500 and 400 <= ishmael["status"] < 500):
            statuses = (response.get("message") or str(response["status"]) for response in (docker, ishmael))
            self.twins.compare(f"{topic}.status", *statuses)

    def _objects(self, daemon: Daemon) -> dict[str, str]:
        daemon.wait_for(lambda: is_at_rest(daemon))
        aliases = VolumeAliases()
        aliases.add_new_volumes(daemon, 0)
        return dict(aliases.shown(daemon, inventory(daemon)))

    def document(self, daemon: Daemon, kind: str, container: str = "xa") -> dict[str, Any]:
        """Return what a daemon answers about its object of a kind."""
        if kind == "nodes":
            return dict(daemon.json("/nodes")[0])
        if kind == "exec":
            return {"ID": daemon.create_exec("xb", "true")}
        name = {"images": "busybox", "containers": container}.get(kind) or WORLD[kind][0]
        return dict(daemon.json(_document_path(kind, name)))

    def _path(self, daemon: Daemon, operation: Operation, form: str = "") -> str:
        """Return an operation's path with one of the `name_forms` of its object; by default with the first."""
        before, brace, rest = operation.path.partition("{")
        if not brace:
            return self._prefix + operation.path
        forms = name_forms(self.document(daemon, before.strip("/")))
        return self._prefix + before + (forms[form] if form else next(iter(forms.values()))) + rest.partition("}")[2]

    @step()
    def body(self, route: str, place: Place, value: object) -> None:
        """Spell one value of a body."""
        valid, document_path = BODIES[route]
        operation = named(route)

        def observe(daemon: Daemon) -> dict[str, Any]:
            path = self._path(daemon, operation) if "exec" not in route else f"{self._prefix}/containers/xb/exec"
            if route.endswith("disconnect"):
                daemon.post("/networks/na/connect", valid)
            result = self._send(daemon, "POST", path, spelled(valid, place, value, EXAMPLES))
            if result["status"] == 201 and "exec" in route:
                result = self._send(daemon, "POST", f"{self._prefix}/exec/{result['body']['Id']}/start", {})
                result["status"] = 500 if "exec failed" in as_text(result["body"]) else result["status"]
            document = self._send(daemon, "GET", self._prefix + document_path)["body"] if document_path else {}
            requested = {key: document[key] for key in REQUESTED if key in document}
            return self._outcome(daemon, result, document=without_empty_fields(comparable(requested, daemon)))

        outcomes = self.twins.both(observe)
        self._compare_outcomes("body", *(self._started(*outcomes) if route == "POST /containers/create" else outcomes))

    def _started(self, docker: dict[str, Any], ishmael: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the outcomes of a create, with the error of the start in place of a success.

        dockerd checks much only at the start, which takes it long. It is asked only if the engine has failed.
        """

        def started(daemon: Daemon, created: dict[str, Any]) -> dict[str, Any]:
            if created["status"] != 201:
                return created
            result = self._send(daemon, "POST", f"{self._prefix}/containers/new/start")
            return created if result["status"] < 400 else self._outcome(daemon, result)

        if docker["status"] == 201:
            ishmael = started(self.twins.ishmael, ishmael)
        return (docker if ishmael["status"] == 201 else started(self.twins.docker, docker)), ishmael

    @step()
    def name_in_path(self, route: str, form: str) -> None:
        operation = named(route)

        def observe(daemon: Daemon) -> dict[str, Any]:
            body = BODIES.get(route, [operation.body and {}])[0]
            result = self._send(daemon, operation.method, self._path(daemon, operation, form), body)
            return self._outcome(daemon, result, **{OBJECTS: self._objects(daemon)})

        self._compare("name", observe)

    @step()
    def name_in_body(self, field: str, form: str) -> None:
        kind, body_with = NAMES_IN_BODIES[field]

        def observe(daemon: Daemon) -> dict[str, Any]:
            body = CONTAINER | body_with(name_forms(self.document(daemon, kind, "xb"))[form])
            return self._outcome(daemon, self._send(daemon, "POST", f"{self._prefix}/containers/create", body))

        self._compare_outcomes("name", *self._started(*self.twins.both(observe)))

    @step()
    def query(self, route: str, name: str, value: str) -> None:
        operation = named(route)

        def observe(daemon: Daemon) -> dict[str, Any]:
            body = BODIES.get(route, [operation.body and {}])[0]
            result = self._send(daemon, operation.method, self._path(daemon, operation), body, **{name: value})
            return self._outcome(daemon, result, **{OBJECTS: self._objects(daemon)})

        self._compare("query", observe)

    @step()
    def filter(self, route: str, name: str, value: str | None) -> None:
        operation = named(route)

        def observe(daemon: Daemon) -> dict[str, Any]:
            query = {"all": 1, "filters": as_text({name: None if value is None else [value]})}
            result = self._send(daemon, operation.method, self._prefix + operation.path, **query)
            if operation.method == "POST":
                return self._outcome(daemon, result, **{OBJECTS: self._objects(daemon)})
            rows = result["body"].get("Volumes") if isinstance(result["body"], dict) else result["body"]
            names = [row.get("Names") or row.get("Name") or row.get("Spec", {}).get("Name") for row in rows or ()]
            return self._outcome(daemon, result, names=unordered(names, daemon))

        self._compare("filter", observe)

    @step()
    def version(self, prefix: str, path: str) -> None:
        url = prefix.format(self.twins.api_version) + path
        self._compare("version", lambda daemon: self._outcome(daemon, self._send(daemon, "GET", url)))


Step = tuple[Any, ...]
"""The name of a step of `SpellingMachine`, and its arguments."""


def all_steps(machine: SpellingMachine) -> Iterator[Step]:
    twins = machine.twins
    forms = {kind: name_forms(machine.document(twins.docker, kind)) for kind in (*WORLD, "images", "nodes", "exec")}
    for route in BODIES:
        for place, value in spellings.spellings(named(route).body or {}, EXAMPLES):
            if "ClusterVolumeSpec" not in place:  # Without a CSI plugin, dockerd cannot remove such a volume again.
                yield "body", route, place, value
    for field, (kind, _) in NAMES_IN_BODIES.items():
        yield from (("name_in_body", field, form) for form in forms[kind])
    for prefix in spellings.VERSION_PREFIXES:
        yield from (("version", prefix, path) for path in ("/version", "/volumes", "/volumes/"))
    for operation in ROUTES:
        route, kind = operation.name, operation.path.split("/")[1]
        if "{" in operation.path:
            if kind not in forms:
                continue
            yield from (("name_in_path", route, form) for form in forms[kind])
        for name, value_type in operation.query.items():
            for value in spellings.QUERY_VALUES[value_type]:
                if (route, name, value) != ("POST /containers/create", "name", ""):  # Each would choose a name.
                    yield "query", route, name, value
        for name in spellings.FILTER_NAMES if operation.filters else ():
            values = (LABEL, "true", "", None) if name in operation.filters else (LABEL,)
            yield from (("filter", route, name, value) for value in values)


def run_steps(machine: SpellingMachine, steps: Iterable[Step]) -> None:
    """Run each step on the same objects."""
    for name, route, *arguments in steps:
        machine.twins.history.clear()
        getattr(machine, name)(route, *arguments)
        machine.has_diverged = False
        if name == "name_in_body":
            machine.restore("POST /containers/create")
        elif route.startswith(("POST", "PUT", "DELETE")):
            machine.restore(route)


@pytest.fixture(scope="module")
def swarms() -> Iterator[Twins]:
    with running_twins(in_swarm=True) as twins:
        yield twins


@pytest.mark.parametrize(
    "spelling",
    [
        ("body", "POST /containers/create", ("ExposedPorts", "80/tcp"), None),
        ("body", "POST /volumes/create", ("Labels", "k"), None),
        ("body", "POST /containers/create", ("HostConfig", "ConsoleSize"), []),
        ("name_in_path", "GET /containers/{id}/json", "Name"),
        ("name_in_path", "GET /secrets/{id}", "upper case"),
        ("name_in_path", "DELETE /services/{id}", "upper case"),
        ("filter", "GET /containers/json", "id", ""),
        ("filter", "POST /networks/prune", "label!", LABEL),
        ("version", "/v{}.0", "/version"),
        ("filter", "POST /build/prune", "label!", "k"),
    ],
    ids=str,
)
def test_a_spelling_of_a_real_client(swarms: Twins, spelling: Step) -> None:
    run_steps(SpellingMachine(swarms), [spelling])


@pytest.mark.parametrize(
    "spelling",
    [
        ("filter", "GET /networks", "dangling", None),
        ("filter", "GET /containers/json", "is-task", None),
        ("filter", "GET /containers/json", "id", None),
        ("query", "POST /commit", "changes", ""),
    ],
    ids=str,
)
def test_a_parameter_without_a_value(swarms: Twins, spelling: Step) -> None:
    if swarms.peer_version < CURRENT_VERSION:
        pytest.skip("these spellings need a current dockerd on PATH")
    run_steps(SpellingMachine(swarms), [spelling])


@trial
@pytest.mark.timeout(0)
def test_every_spelling(swarms: Twins) -> None:
    if swarms.peer_version < CURRENT_VERSION:
        pytest.skip("these spellings need a current dockerd on PATH")
    machine = SpellingMachine(swarms)
    steps = [step for step in all_steps(machine) if re.search(ONLY, repr(step))]
    random.Random(SEED).shuffle(steps)
    run_steps(machine, steps[: sample_size(len(steps))])
    print(f"\nISHMAEL_SEED={SEED}: {swarms.counts['requests']} of {len(steps)} spellings")
    assert not swarms.unlisted, f"{len(swarms.unlisted)} kinds of difference are not in differences.toml"
