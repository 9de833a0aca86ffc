"""Valid and invalid requests for a whole engine, generated from the specification.

Every request gets a response with status 2xx, 3xx or 4xx (5xx only where it is documented here), in Docker's format.
Refused requests leave no trace in the log, and the engine logs no traceback. `ISHMAEL_SAMPLES=5000` sets the number of
examples, drawn again.
"""

import json
import secrets
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest
from hypothesis import given, note, settings
from hypothesis import strategies as st

from tests.support import spec
from tests.support.clients.raw_http import Answer, ask
from tests.support.commands.fuzzing import EXAMPLES, EXECS, NAMES, Yard, bounded
from tests.support.engine import Engine
from tests.support.spec import Operation

pytestmark = pytest.mark.root

CONTAINERS = tuple(operation for operation in spec.OPERATIONS if operation.path.startswith(("/containers", "/exec")))
STARTS = ("/start", "/restart")
"""They may be refused after the intent, because only the start finds out that a program is missing."""


@pytest.fixture(scope="module")
def yard(module_engine: Engine) -> Yard:
    return Yard(module_engine)


MAY_FAIL = (*STARTS, "/unpause", "/top")
"""There Docker also returns 500: for a container that cannot start or is not paused, and for invalid options of
`ps`."""
NOT_A_LINK = b"cannot remove the default link name"
"""Docker returns 500 with this message for `rm --link` of a container's own name."""
MALFORMED_BIND = (b"invalid volume specification", b"invalid mode")
"""Docker returns 500 with these messages for an entry of `Binds`."""


def streams(operation: Operation, target: str) -> bool:
    """Whether the response may last as long as an object exists."""
    query = parse_qs(urlsplit(target).query)
    if operation.path.endswith("/logs"):
        return query.get("follow", ["0"])[0] not in ("0", "false", "")
    return operation.path.endswith(("/stats", "/attach", "/attach/ws", "/wait", "/exec/{id}/start"))


def check(yard: Yard, operation: Operation, target: str, headers: dict[str, str], body: bytes | None) -> Answer:
    """Send the request, and check the rules for every response."""
    before, correlation = yard.position(), secrets.token_hex(16)
    note(f"{operation.method} {target} {headers} {body!r}")
    request_headers = {**headers, "X-Request-Id": correlation}
    answer = ask(yard.engine, operation.method, target, request_headers, body, stream=streams(operation, target))
    note(f"{answer.status} {answer.body[:300]!r}")
    assert answer.status != 0, "no answer"
    if answer.status >= 400:
        if operation.path.endswith("/attach"):
            assert answer.body.strip(), "words, which Docker sends as text on this route"
        elif operation.method != "HEAD":
            assert list(json.loads(answer.body)) == ["message"], "Docker's shape"
            assert json.loads(answer.body)["message"].strip(), "and words"
        if answer.status == 501:
            assert b"not implemented" in answer.body
        else:
            is_as_in_docker = any(message in answer.body for message in (NOT_A_LINK, *MALFORMED_BIND))
            assert answer.status < 500 or operation.path.endswith(MAY_FAIL) or is_as_in_docker, "a failure"
        if not operation.path.endswith(STARTS):
            assert yard.appended(before, correlation) == [], "a refused request left events"
    if operation.method in ("GET", "HEAD"):
        appended = yard.appended(before, correlation)
        assert [name for name in appended if not name.endswith(".noted")] == [], "reading changed something"
    assert not (complaint := yard.traceback()), complaint
    return answer


@pytest.mark.parametrize("operation", CONTAINERS, ids=lambda operation: operation.name)
def test_every_operation_survives_fuzzed_requests(yard: Yard, operation: Operation) -> None:
    """Invalid input gets a 4xx in Docker's format, and changes nothing."""
    if operation.path == "/containers/create":
        pytest.skip("has a test of its own below")

    @bounded
    @given(st.data())
    def bears(data: st.DataObject) -> None:
        yard.tidy()
        ids = EXECS if operation.path.startswith("/exec") else NAMES
        target = data.draw(spec.targets(operation, ids))
        query = data.draw(spec.queries(operation))
        headers = data.draw(spec.headers(operation))
        body = data.draw(spec.bodies(operation)) if operation.body else None
        check(yard, operation, f"{yard.place(target)}?{query}", headers, body)

    bears()


CREATE = spec.named("POST /containers/create")
CREATE_FIELDS = spec.body_fields("POST /containers/create")
HOST_FIELDS = spec.fields_of({"$ref": "HostConfig"})


@st.composite
def created(draw: st.DrawFn) -> dict[str, Any]:
    """Draw a valid body with a few changed fields."""
    body: dict[str, Any] = {"Image": "busybox", "Cmd": ["sleep", "1000"], "StopTimeout": 0}
    top_level = sorted(set(CREATE_FIELDS) - {"HostConfig", "NetworkingConfig"})
    for name in draw(st.lists(st.sampled_from(top_level), max_size=2, unique=True)):
        body[name] = draw(spec.values(CREATE_FIELDS[name], name))
    host = {
        name: draw(spec.values(HOST_FIELDS[name], name))
        for name in draw(st.lists(st.sampled_from(sorted(HOST_FIELDS)), max_size=3, unique=True))
    }
    if draw(st.integers(0, 5)) == 5:
        body["NetworkingConfig"] = draw(spec.values(CREATE_FIELDS["NetworkingConfig"]))
    return {**body, "HostConfig": host}


def tamed(value: Any, scratch: Path, name: str = "") -> Any:
    """Replace paths of this machine: mounts and created files are in a scratch folder."""
    if isinstance(value, dict):
        return {key: tamed(inner, scratch, key) for key, inner in value.items()}
    if isinstance(value, list):
        return [tamed(inner, scratch, name) for inner in value]
    if isinstance(value, str) and name in ("Binds", "Source", "device") and value.startswith("/"):
        return f"{scratch}{value}".replace("..", "")
    if isinstance(value, str) and name == "CgroupParent" and "\0" not in value:
        return "" if value.strip("/") else value
    return value


@pytest.mark.slow
@settings(bounded, max_examples=EXAMPLES or 60)
@given(body=created(), headers=spec.headers(CREATE), query=spec.queries(CREATE), raw=st.integers(0, 9), data=st.data())
def test_whatever_is_created_can_be_run_and_removed(
    yard: Yard,
    tmp_path_factory: pytest.TempPathFactory,
    body: dict[str, Any],
    headers: dict[str, str],
    query: str,
    raw: int,
    data: st.DataObject,
) -> None:
    """An accepted container can be inspected, started (or fails with a message) and
    removed."""
    yard.tidy()
    scratch = tmp_path_factory.getbasetemp() / "scratch"
    written = json.dumps(tamed(body, scratch)).encode()
    if raw == 9:
        at = data.draw(st.integers(0, len(written)))
        written = written[:at] + data.draw(st.sampled_from((b"\xff", b"\0", b"\xed\xa0\x80", b"}"))) + written[at:]
    answer = check(yard, CREATE, f"/containers/create?{query}", headers, written)
    if answer.status != 201:
        return
    container_id = json.loads(answer.body)["Id"]
    assert json.loads(answer.body)["Warnings"] is not None
    path = f"/containers/{container_id}"
    try:
        assert yard.engine.json(f"{path}/json")["Id"] == container_id
        assert any(row["Id"] == container_id for row in yard.engine.json("/containers/json?all=1"))
        started = check(yard, spec.named("POST /containers/{id}/start"), f"{path}/start", {}, None)
        if started.status == 204:
            yard.engine.json(f"{path}/json")
            check(yard, spec.named("GET /containers/{id}/stats"), f"{path}/stats?stream=0&one-shot=1", {}, None)
        check(yard, spec.named("GET /containers/{id}/logs"), f"{path}/logs?stdout=1", {}, None)
    finally:
        yard.must("DELETE", f"{path}?force=1&v=1", 204, 404, 409)
        yard.engine.wait_for(lambda: yard.engine.request("GET", f"{path}/json")[0] == 404)
    assert not (complaint := yard.traceback()), complaint
