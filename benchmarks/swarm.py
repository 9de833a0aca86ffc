"""Measures three managers on three simulated hosts of this machine: `python -m benchmarks.swarm`, as root.

Prints the times of `swarm init`, joining and leaving, of a write on the leader and on a follower, and of many
concurrent writes; the time without a leader after kill -9 and after an orderly stop; and the memory of an engine with
and without a swarm. The requests use new connections of one Python client, which takes about a millisecond of each.
"""

from __future__ import annotations

import statistics
import threading
import time
from collections.abc import Callable
from itertools import count, pairwise
from pathlib import Path

from tests.support.engine import Engine
from tests.support.swarm import Hosts, running_hosts

WRITES, WRITERS, ENDS = 200, 16, 4
_names = count()


def main() -> None:
    with running_hosts(3) as hosts:
        first, second, third = hosts.engines
        before = memory(first)
        show("swarm init", timed(lambda: first.post("/swarm/init", {"ListenAddr": "0.0.0.0:2377"})))
        tokens = first.json("/swarm")["JoinTokens"]
        for engine in (second, third):
            body = {"ListenAddr": "0.0.0.0:2377", "RemoteAddrs": [hosts.address(first)], "JoinToken": tokens["Manager"]}
            show("join as a manager", timed(lambda engine=engine, body=body: engine.post("/swarm/join", body)))
        print(f"memory of the leader: {memory(first) - before:.1f} MiB more than without a swarm")
        for name, engine in (("leader", first), ("follower", second)):
            times = [timed(lambda engine=engine: write(engine)) for _ in range(WRITES)]
            show(f"write on the {name}, median", statistics.median(times))
            show(f"write on the {name}, 90th of 100", statistics.quantiles(times, n=10)[-1])
        print(f"{WRITERS} writers on the leader: {many(first):.0f} writes/s")
        for label, end in (("kill -9", Engine.kill), ("an orderly stop", Engine.stop)):
            times = sorted(outage(hosts, end) for _ in range(ENDS))
            print(
                f"longest wait of a client after {label} of the leader:",
                *(f"{seconds * 1000:.0f}" for seconds in times),
                "ms",
            )
        show("leave by force", timed(lambda: third.post("/swarm/leave?force=1")))


def write(engine: Engine) -> None:
    engine.post("/configs/create", {"Name": f"c{next(_names)}", "Data": "eA=="})


def many(engine: Engine) -> float:
    """Writes per second."""

    def work() -> None:
        for _ in range(WRITES // 4):
            write(engine)

    threads = [threading.Thread(target=work) for _ in range(WRITERS)]
    started_at = time.monotonic()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return WRITERS * (WRITES // 4) / (time.monotonic() - started_at)


def outage(hosts: Hosts, end: Callable[[Engine], object]) -> float:
    """End the leader while a client writes on another manager. Return the longest time between two of its writes."""
    leader = hosts.leader()
    other = next(engine for engine in hosts.engines if engine is not leader)
    ending, written = threading.Thread(target=end, args=(leader,)), [time.monotonic()]
    ending.start()
    afterwards = 0
    while afterwards < 3:
        if other.request("POST", "/configs/create", {"Name": f"c{next(_names)}", "Data": "eA=="})[0] == 201:
            written.append(time.monotonic())
            afterwards += not ending.is_alive()
    leader.start()
    write(leader)
    return max(later - earlier for earlier, later in pairwise(written))


def timed(work: Callable[[], object]) -> float:
    started_at = time.monotonic()
    work()
    return time.monotonic() - started_at


def show(what: str, seconds: float) -> None:
    print(f"{what}: {seconds * 1000:.1f} ms")


def memory(engine: Engine) -> float:
    """The private memory of the engine in MiB."""
    pid = (engine.root / "pid").read_text()
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith("Private_")) / 1024


if __name__ == "__main__":
    main()
