"""Managers are killed and disconnected while clients write: no manager loses an acknowledged write."""

import base64
import contextlib
import http.client
import json
import random
import secrets
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from replay.verify.hash_chain import verify
from tests.sampling import sample_size
from tests.support.engine import Engine
from tests.support.swarm import Hosts, running_hosts

pytestmark = [pytest.mark.root, pytest.mark.slow]
KILLS = sample_size(2)
"""The number of killed leaders."""
PARTITIONS = max(2, KILLS // 5)
DESCRIPTORS_PER_PEER = 8
"""Connections for Raft, calls and sessions, in both directions."""


@pytest.fixture(scope="module", params=[3, pytest.param(5, marks=pytest.mark.long)], ids=["three", "five"])
def managers(request: pytest.FixtureRequest) -> Iterator[Hosts]:
    """They seal their history often, so that one that was away needs a snapshot."""
    with running_hosts(request.param) as hosts:
        hosts.make_swarm(request.param)
        swarm = hosts[0].json("/swarm")
        spec = {**swarm["Spec"], "Raft": {"SnapshotInterval": 100, "LogEntriesForSlowFollowers": 5}}
        hosts[0].post(f"/swarm/update?version={swarm['Version']['Index']}", spec)
        yield hosts


class Writers:
    """Clients that create configs on the given managers (by default on all) and remember which writes were
    acknowledged."""

    def __init__(self, hosts: Hosts, *engines: Engine) -> None:
        self._engines = engines or hosts.engines
        self._prefix = secrets.token_hex(2)
        self._ended = threading.Event()
        self.acknowledged: set[str] = set()
        self._threads = [threading.Thread(target=self._write, args=(number,)) for number in range(len(self._engines))]

    def __enter__(self) -> Writers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        for thread in self._threads:
            thread.join()

    def _write(self, number: int) -> None:
        engine, count = self._engines[number], 0
        while not self._ended.is_set():
            name, count = f"{self._prefix}-{number}-{count}", count + 1
            try:
                status, _ = engine.request("POST", "/configs/create", {"Name": name, "Data": "eA=="})
            except OSError, http.client.HTTPException:
                self._ended.wait(0.1)  # its engine is dead
                continue
            if status == 201:
                self.acknowledged.add(name)
            self._ended.wait(0.01 * len(self._engines))

    def wait_for_more(self, count: int = 10) -> None:
        """Wait until clients can write again."""
        target, deadline = len(self.acknowledged) + count, time.monotonic() + 60
        while len(self.acknowledged) < target:
            assert time.monotonic() < deadline, "nobody can write any more"
            time.sleep(0.02)


def leader_of(hosts: Hosts) -> Engine:
    def current_leader() -> Engine | None:
        with contextlib.suppress(AssertionError):
            return hosts.leader()
        return None

    return hosts[0].wait_for(current_leader, 60)


def check(hosts: Hosts, acknowledged: set[str]) -> None:
    """All managers have all acknowledged writes, whole logs with one position and seal, and no stray connections."""

    def has_all(engine: Engine) -> bool:
        status, body = engine.request("GET", "/configs")
        return status == 200 and acknowledged <= {config["Spec"]["Name"] for config in json.loads(body)}

    def connections(engine: Engine) -> int:
        lines = Path(f"/proc/{engine.process.pid}/net/tcp").read_text().splitlines()[1:]
        return sum(1 for line in lines if line.split()[9] != "0")  # those that a process holds

    def heads() -> set[tuple[int, str]]:
        results = [verify(engine.data_root / "cluster/events.db") for engine in hosts.engines]
        assert [result.findings for result in results] == [()] * len(results)
        return {(result.position, result.seal) for result in results}

    for engine in hosts.engines:
        engine.wait_for(partial(has_all, engine), 60)
        engine.wait_for(lambda engine=engine: connections(engine) <= DESCRIPTORS_PER_PEER * len(hosts.engines), 60)
        assert "Traceback" not in engine.log_tails()
    hosts[0].wait_for(lambda: len(heads()) == 1, 60)
    print(f"{len(acknowledged)} acknowledged writes; heads: {heads()}")


def test_no_acknowledged_write_is_lost_with_the_leader(managers: Hosts) -> None:
    with Writers(managers) as writers:
        for _ in range(KILLS):
            writers.wait_for_more()
            leader = leader_of(managers)
            leader.kill()
            writers.wait_for_more()
            leader.start()
    check(managers, writers.acknowledged)


def test_a_manager_with_a_full_disk_does_not_block_the_swarm(managers: Hosts) -> None:
    """It takes part again when there is room."""
    full, *others = managers.engines
    with small_disk(full) as ballast:
        with Writers(managers, *others) as writers:
            writers.wait_for_more()
            with ballast.open("wb", buffering=0) as file, contextlib.suppress(OSError):
                while file.write(bytes(1 << 16)):
                    pass
            for _ in range(12):  # more than the write-ahead log has room for
                large = {"Name": secrets.token_hex(8), "Data": base64.b64encode(bytes(900_000)).decode()}
                others[0].wait_for(
                    lambda large=large: others[0].request("POST", "/configs/create", large)[0] in (201, 409)
                )
                if "no space left" in full.json("/info")["Swarm"]["Error"]:
                    break
            full.wait_for(lambda: "no space left" in full.json("/info")["Swarm"]["Error"], 60)
            writers.wait_for_more()
            ballast.unlink()
            writers.wait_for_more()
        check(managers, writers.acknowledged)


@contextlib.contextmanager
def small_disk(engine: Engine) -> Iterator[Path]:
    """Puts a manager's cluster log on a disk of 64 MiB during the block. Yields the path of a file that can fill the
    disk."""
    folder = engine.data_root / "cluster"
    engine.stop()
    aside = folder.rename(folder.with_name("aside"))
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "small", str(folder)], check=True)
    shutil.copytree(aside, folder, dirs_exist_ok=True)
    engine.start()
    try:
        yield folder / "ballast"
    finally:
        engine.stop()
        shutil.rmtree(aside)
        shutil.copytree(folder, aside)
        subprocess.run(["umount", str(folder)], check=True)
        folder.rmdir()
        aside.rename(folder)
        engine.start()


def test_no_acknowledged_write_is_lost_by_partitions(managers: Hosts) -> None:
    """The leader and a minority with it are cut off, in both directions or in one."""
    draw = random.Random(7)
    with Writers(managers) as writers:
        for number in range(PARTITIONS):
            writers.wait_for_more()
            leader = leader_of(managers)
            others = [engine for engine in managers.engines if engine is not leader]
            with managers.partition(leader, *draw.sample(others, len(others) // 2 - 1), one_way=bool(number % 2)):
                writers.wait_for_more(20)
    check(managers, writers.acknowledged)
