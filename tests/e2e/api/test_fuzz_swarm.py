"""Valid and invalid requests for a swarm's manager, generated from the specification.

Every request gets a response in Docker's format, and the engine logs no traceback. After all requests the manager still
accepts changes. `ISHMAEL_SAMPLES=5000` sets the number of examples, drawn again.
"""

import json
from collections.abc import Iterator

import pytest
from hypothesis import given, note
from hypothesis import strategies as st

from tests.support import spec
from tests.support.clients.raw_http import ask
from tests.support.commands.fuzzing import bounded
from tests.support.engine import Engine, running_engine
from tests.support.spec import Operation

pytestmark = pytest.mark.root
OPERATIONS = tuple(
    operation
    for operation in spec.OPERATIONS
    if operation.path.startswith(("/swarm", "/nodes", "/secrets", "/configs", "/services", "/tasks"))
    and operation.path != "/swarm/leave"
)
NAMES = ("kept", "password")
SERVICE = {"Name": "kept", "TaskTemplate": {"ContainerSpec": {"Image": "busybox"}}}
SEQUENCE = b"update out of sequence"
ELSEWHERE = ("/swarm/init", "/swarm/join")
"""503 on a manager: it is part of a swarm already."""


@pytest.fixture(scope="module")
def module_engine() -> Iterator[Engine]:
    with running_engine() as engine:
        engine.add_uplink()
        engine.cli("swarm", "init", "--availability", "pause")  # the tasks of random services must not run
        yield engine


@pytest.mark.slow
@pytest.mark.parametrize("operation", OPERATIONS, ids=lambda operation: operation.name)
def test_every_operation_survives_fuzzed_requests(engine: Engine, operation: Operation) -> None:
    """Invalid input gets a 4xx in Docker's format."""

    @bounded
    @given(st.data())
    def bears(data: st.DataObject) -> None:
        for kind in ("secrets", "configs"):
            engine.request("POST", f"/{kind}/create", {"Name": "kept", "Data": "eA=="})
        if operation.path.startswith("/services"):
            engine.request("POST", "/services/create", SERVICE)
        target = f"{data.draw(spec.targets(operation, NAMES))}?{data.draw(spec.queries(operation))}"
        headers = data.draw(spec.headers(operation))
        body = data.draw(spec.bodies(operation)) if operation.body else None
        note(f"{operation.method} {target} {headers} {body!r}")
        answer = ask(engine, operation.method, target, headers, body, stream=False)
        note(f"{answer.status} {answer.body[:300]!r}")
        if answer.status >= 400:
            assert list(json.loads(answer.body)) == ["message"], "Docker's shape"
            expected = SEQUENCE in answer.body or b"Invalid" in answer.body or operation.path in ELSEWHERE
            assert answer.status < 500 or answer.status == 501 or expected, "a failure"

    bears()
    assert (
        engine.request("POST", "/secrets/create", {"Name": f"after-{OPERATIONS.index(operation)}", "Data": "eA=="})[0]
        == 201
    )
