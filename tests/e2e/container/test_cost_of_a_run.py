"""What the engine's process does for one container, in counts that do not depend on the machine's speed.

A change that exceeds a budget makes every container slower. Make it cheaper, or raise the budget and say why in the
commit. After a gain, lower the budget. `pytest -s` prints the counts.
"""

import json
import shutil
from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.engine import UnixConnection
from tests.support.servers import recording_runc
from tests.support.servers.counting_engine import CountingEngine

pytestmark = pytest.mark.root
FUNCTION_CALLS_MAX = 15_800 if recording_runc.IS_DEFAULT_RUNTIME else 13_750
"""A tenth above the counts with runc and with the native runtime."""
SYSTEM_CALLS_MAX = 370
WAITING_CALLS = ("futex", "epoll_wait", "epoll_pwait", "recvfrom", "clock_gettime", "restart_syscall")
"""Their number depends on how the threads are scheduled."""
RUNS = 60
"""On a busy machine, periodic work falls into most runs."""
NETWORK_SAMPLES = 15


@pytest.fixture(scope="module")
def counted() -> Iterator[CountingEngine]:
    engine = CountingEngine()
    try:
        engine.start()
        engine.load_busybox()
        yield engine
    finally:
        engine.close()


@pytest.fixture
def client(counted: CountingEngine) -> Iterator[UnixConnection]:
    """One connection for all requests, because identifying a client costs more with each of its parent processes."""
    client = UnixConnection(str(counted.socket))
    with closing(client):
        run_container(client)  # The first run fills the caches.
        yield client


def run_container(client: UnixConnection) -> None:
    def request(method: str, path: str, body: str | None = None) -> bytes:
        client.request(method, f"/v1.44/containers/{path}", body, {"Content-Type": "application/json"})
        response = client.getresponse()
        assert response.status < 300, response.read()
        return response.read()

    container_id = json.loads(request("POST", "create", '{"Image": "busybox", "Cmd": ["true"]}'))["Id"]
    request("POST", f"{container_id}/start")
    request("POST", f"{container_id}/wait")
    request("DELETE", container_id)


def test_a_run_stays_within_its_budget_of_function_calls(counted: CountingEngine, client: UnixConnection) -> None:
    """The cheapest run counts, because periodic work falls into some of them."""
    counts = []
    for _ in range(RUNS):
        before = counted.function_calls()
        run_container(client)
        counts.append(counted.function_calls() - before)
    print(f"function calls of each run: {sorted(counts)}")
    assert min(counts) <= FUNCTION_CALLS_MAX


@pytest.mark.skipif(not shutil.which("strace"), reason="no strace: run `make tools`")
def test_a_run_stays_within_its_budget_of_system_calls(counted: CountingEngine, client: UnixConnection) -> None:
    totals = []
    for _ in range(RUNS // 2):
        with counted.counting_system_calls() as counts:
            run_container(client)
        totals.append(sum(count for name, count in counts.items() if name not in WAITING_CALLS))
    print(f"system calls of each run: {sorted(totals)}; of the last: {counts}")
    assert min(totals) <= SYSTEM_CALLS_MAX


@pytest.mark.slow
def test_the_160th_network_costs_little_more_than_the_first() -> None:
    with closing(CountingEngine("--default-address-pool=base=10.200.0.0/16,size=24")) as engine:
        engine.start()
        counts = []
        for number in range(160 + RUNS):
            before = engine.function_calls()
            engine.post("/networks/create", {"Name": f"network-{number}"})
            counts.append(engine.function_calls() - before)
    first = min(counts[:NETWORK_SAMPLES])
    last = min(counts[160 - NETWORK_SAMPLES :])
    print(f"function calls of the first networks: {first}; of the last: {last}")
    assert last <= 1.5 * first
