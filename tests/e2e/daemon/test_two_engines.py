"""Two engines on one host: neither sees, changes or ends objects of the other."""

import json
import os
import shutil
from collections.abc import Iterator
from itertools import cycle, islice
from pathlib import Path

import pytest

from tests.sampling import sample_size
from tests.support.commands.doctor import doctor, mended
from tests.support.engine import Engine, run_ishmaeld, running_engine
from tests.support.network.neighbour_host import fetch_locally

pytestmark = [pytest.mark.root, pytest.mark.slow]


@pytest.fixture(scope="module")
def module_engine() -> Iterator[Engine]:
    with running_engine() as engine:
        yield engine


@pytest.fixture
def second(engine: Engine) -> Iterator[Engine]:
    """Another engine in the same network namespace, with its own roots, socket and bridge."""
    engine.in_namespace("ip", "link", "add", "second0", "type", "bridge")
    engine.in_namespace("ip", "addr", "add", "10.77.0.1/24", "dev", "second0")
    other = Engine("--bridge", "second0", beside=engine)
    try:
        other.start()
        other.load_busybox()
        yield other
    finally:
        other.close()
        engine.in_namespace("ip", "link", "delete", "second0")


def serve(engine: Engine, page: str, port: int, *options: str) -> None:
    script = f"mkdir /www; echo {page} > /www/index.html; httpd -f -h /www"
    engine.cli("run", "-d", "--name", page, "-p", f"{port}:80", *options, "busybox", "sh", "-c", script)
    engine.wait_for(lambda: answers(engine, port) == page)


def answers(engine: Engine, port: int) -> str:
    return fetch_locally(engine, f"http://127.0.0.1:{port}/").strip()


def refused(engine: Engine, **roots: str | Path) -> str:
    """Return the error of an engine that does not start beside another one. roots: its flags, by name."""
    flags = [word for name, value in roots.items() for word in (f"--{name.replace('_', '-')}", str(value))]
    done = run_ishmaeld(*flags, prefix=("nsenter", f"--net=/run/netns/{engine.name}"))
    assert done.returncode == 1, done.stderr
    return done.stderr


def bridges(engine: Engine) -> set[tuple[str, str]]:
    """Return names and marks."""
    listed = json.loads(engine.in_namespace("ip", "-j", "link", "show", "type", "bridge").stdout)
    return {(link["ifname"], link.get("ifalias", "")) for link in listed}


def test_two_engines_leave_each_other_alone(engine: Engine, second: Engine) -> None:
    """Networks, links, ports and containers of both survive restarts, crashes and repairs of either engine, and neither
    finds drift in objects of the other."""
    for number, member in enumerate((engine, second)):
        member.cli("network", "create", "own")
        serve(member, f"default{number}", 8080 + number)
        serve(member, f"own{number}", 8090 + number, "--network", "own")
    repairs_before = {daemon: len(mended(daemon)) for daemon in (engine, second)}
    for member in islice(cycle((engine, second)), sample_size(2, long=3)):
        for end in (member.stop, member.kill):
            end()
            member.start()
            for other in (engine, second):
                assert doctor(other, "--repair") == (0, [])
            assert [answers(engine, port) for port in (8080, 8081, 8090, 8091)] == [
                "default0", "default1", "own0", "own1",
            ]  # fmt: skip
    assert repairs_before == {member: len(mended(member)) for member in (engine, second)}
    second.stop()
    assert doctor(second) == doctor(second, "--repair") == (1, [])  # 1, because it does not run
    assert doctor(engine) == (0, [])
    second.start()


def test_subnets_of_another_engine_count_as_in_use(engine: Engine, second: Engine) -> None:
    """Otherwise both would route the same addresses."""
    for member in (engine, second):
        for name in ("one", "two"):
            member.cli("network", "create", name)
    command = ("network", "inspect", "-f", "{{range .IPAM.Config}}{{.Subnet}}{{end}}", "one", "two")
    subnets = [subnet for member in (engine, second) for subnet in member.out(*command).split()]
    assert len(set(subnets)) == 4


def test_the_bridge_of_another_engine_is_refused(engine: Engine, tmp_path: Path) -> None:
    """docker0 belongs to the first engine, with or without containers."""
    before = bridges(engine)
    paths = {"host": f"unix://{tmp_path}/sock", "data_root": tmp_path / "data", "exec_root": tmp_path / "exec"}
    refusal = refused(engine, pidfile=tmp_path / "pid", **paths)
    assert "docker0 belongs to another engine" in refusal
    assert "--bridge" in refusal
    assert bridges(engine) == before
    assert doctor(engine) == (0, [])


def test_the_port_of_a_container_stays_reserved_while_its_engine_is_stopped(engine: Engine, second: Engine) -> None:
    serve(engine, "first", 8080)
    engine.stop()
    try:
        done = second.cli("run", "--rm", "-p", "8080:80", "busybox", "true", check=False)
        assert "port is already allocated" in done.stderr
        assert answers(engine, 8080) == "first"
    finally:
        engine.start()


def test_an_engine_with_an_emptied_data_root_deletes_its_old_bridges(tmp_path: Path) -> None:
    """An engine that lost its data still recognizes its bridges, and deletes them."""
    with running_engine() as engine:
        engine.cli("network", "create", "lost")
        engine.cli("run", "-d", "--network", "lost", "busybox", "sleep", "1000")
        engine.stop()
        shutil.rmtree(engine.data_root)
        engine.start()
        assert {name for name, _ in bridges(engine)} == {"docker0"}
        assert doctor(engine) == (0, [])


def test_the_bridge_of_a_removed_engine_is_taken_over() -> None:
    """Both roots of the old engine were deleted, so docker0 has no owner."""
    with running_engine() as engine:
        command = ("network", "inspect", "-f", "{{range .IPAM.Config}}{{.Subnet}}{{end}}", "bridge")
        before = engine.out(*command)
        engine.stop()
        engine.end_supervisor()
        for root in ("data", "exec"):
            shutil.rmtree(engine.root / root)
        engine.start()
        assert engine.out(*command) == before


def test_an_exec_root_has_one_engine(engine: Engine, tmp_path: Path) -> None:
    """An engine with another data root and the same exec root would end the containers of the first engine."""
    engine.cli("run", "-d", "--name", "first", "busybox", "sleep", "1000")
    paths = {"host": f"unix://{tmp_path}/sock", "data_root": tmp_path / "data", "pidfile": tmp_path / "pid"}
    assert f"another engine is running on {engine.exec_root}" in refused(engine, exec_root=engine.exec_root, **paths)
    assert engine.out("inspect", "-f", "{{.State.Running}}", "first") == "true"


def test_containers_of_an_engine_that_stopped_keep_their_exec_root(engine: Engine, tmp_path: Path) -> None:
    """They continue without it, and another engine would treat them as orphans."""
    engine.cli("run", "-d", "--name", "first", "busybox", "sleep", "1000")
    paths = {"host": f"unix://{tmp_path}/sock", "data_root": tmp_path / "data", "pidfile": tmp_path / "pid"}
    engine.stop()
    try:
        refusal = refused(engine, exec_root=engine.exec_root, **paths)
    finally:
        engine.start()
    assert str(engine.data_root).rstrip("/") in refusal
    assert "--exec-root" in refusal
    assert "Traceback" not in refusal
    assert engine.out("inspect", "-f", "{{.State.Running}}", "first") == "true"


def test_running_containers_are_not_started_again_from_another_exec_root() -> None:
    """An engine that finds no supervisor would take them for ended, and start a second server on each volume."""
    with running_engine() as engine:
        engine.cli("run", "-d", "--name", "db", "--restart", "always", "busybox", "sleep", "1000")
        before = engine.json("/containers/db/json")["State"]
        engine.stop()
        paths = {"host": engine.host, "data_root": engine.data_root, "pidfile": engine.root / "other.pid"}
        refusal = refused(engine, exec_root=engine.root / "other", **paths)
        assert "former exec root" in refusal
        assert "Traceback" not in refusal
        engine.start()
        assert engine.json("/containers/db/json")["State"] == before


def test_a_socket_that_is_taken_is_refused_before_anything_changes(engine: Engine, tmp_path: Path) -> None:
    """The bridges and rules of the engine that uses the socket are not changed."""
    engine.cli("network", "create", "mine")
    before = bridges(engine)
    paths = {"data_root": tmp_path / "data", "exec_root": tmp_path / "exec", "pidfile": tmp_path / "pid"}
    assert "another process is listening there" in refused(engine, host=engine.host, **paths)
    assert bridges(engine) == before
    assert not os.path.exists(tmp_path / "data" / "events.db")
    assert engine.request("GET", "/_ping")[0] == 200


def test_the_data_root_of_docker_is_refused_and_stays_as_it_is(engine: Engine, tmp_path: Path) -> None:
    root = tmp_path / "docker"
    for folder in ("overlay2", f"containers/{'ab' * 32}"):
        (root / folder).mkdir(parents=True)
    before = sorted(root.rglob("*"))
    others = {"exec_root": tmp_path / "exec", "pidfile": tmp_path / "pid", "host": f"unix://{tmp_path}/sock"}
    assert str(root) in refused(engine, data_root=root, **others)
    assert sorted(root.rglob("*")) == before


def test_roots_that_were_opened_to_other_users_are_closed_at_the_next_start(engine: Engine) -> None:
    """CVE-2021-41091."""
    roots = (engine.data_root, engine.exec_root)
    for root in roots:
        root.chmod(0o755)
    engine.restart()
    assert [root.stat().st_mode & 0o007 for root in roots] == [0, 0]
