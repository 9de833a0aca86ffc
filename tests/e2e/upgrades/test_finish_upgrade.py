"""An upgrade keeps the supervisor of another build and says so, and `ishmaeld finish-upgrade` replaces it."""

import contextlib
import itertools
import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest

from tests.e2e.upgrades.releases import OLDER, other_build
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.clients.compose import install_plugin
from tests.support.engine import COMMAND_S, ROOT, Engine, run_ishmaeld
from tests.support.network.neighbour_host import standing_in
from tests.support.plugins.servers import Stub, managed
from tests.support.services import create, running

pytestmark = [pytest.mark.root, pytest.mark.slow]

SLEEP = ("--init", "busybox", "sleep", "10000")
SLOW_TO_STOP = "trap 'touch /stopping; until [ -e /gate/open ]; do sleep 0.1; done; exit' TERM; sleep 10000 & wait"


@pytest.fixture(scope="module")
def former(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return other_build(tmp_path_factory.mktemp("former"))


@pytest.fixture(params=["former", *(["older"] if OLDER else [])])
def old(request: pytest.FixtureRequest, former: Path) -> Iterator[Engine]:
    """An engine of the former build, whose supervisor is from that build or an older one, and runs `plain`."""
    with contextlib.closing(Engine("--live-restore")) as engine:
        engine.source = former if request.param == "former" else Path(OLDER).resolve()
        engine.start()
        engine.load_busybox()
        run(engine, "plain", *SLEEP)
        if engine.source != former:
            engine.source = former
            engine.restart()
        yield engine
        assert "Traceback" not in engine.log.read_text()


def upgrade(engine: Engine) -> None:
    engine.source = ROOT
    engine.restart()


def run(engine: Engine, name: str, *arguments: str) -> None:
    engine.cli("run", "-d", "--name", name, *arguments)


def service(name: str, depends_on: str = "") -> list[str]:
    labels = {"project": "shop", "service": name, "depends_on": depends_on, "config-hash": name}
    return [f"--label=com.docker.compose.{key}={value}" for key, value in labels.items()]


def deploy(engine: Engine, *app: str) -> None:
    """Start `db`, and `app` with these arguments, as Compose would."""
    engine.cli("create", "--name=db", *service("db"), *SLEEP)
    engine.cli("create", "--name=app", *service("app", "db:service_started:false"), *app)
    engine.cli("start", "db", "app")


def conditions(engine: Engine) -> list[str]:
    return [condition["Kind"] for condition in json.loads(engine.request("GET", "/health")[1])["Conditions"]]


def pids(engine: Engine) -> dict[str, int]:
    """Return the pids of the running containers by name."""
    states = (engine.json(f"/containers/{row['Id']}/json") for row in engine.json("/containers/json"))
    return {state["Name"][1:]: state["State"]["Pid"] for state in states}


def finish_upgrade(engine: Engine, *options: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "engine", "finish-upgrade", "-H", engine.host, *options]
    pipe = subprocess.PIPE
    return subprocess.Popen(command, cwd=ROOT, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True)


def outcome(command: subprocess.Popen[str], answer: str = "") -> tuple[int, str]:
    output, _ = command.communicate(answer, timeout=COMMAND_S)
    return command.returncode, output


def echo_until(engine: Engine, port: int, has_begun: Event, is_over: Event) -> None:
    """Use one connection and many new ones to a published echo server."""

    def echo(connection: socket.socket) -> None:
        connection.sendall(b"x")
        assert connection.recv(1) == b"x"

    with standing_in(engine.name), socket.create_connection(("127.0.0.1", port), COMMAND_S) as lasting:
        while not is_over.wait(0.05):
            echo(lasting)
            with socket.create_connection(("127.0.0.1", port), COMMAND_S) as brief:
                echo(brief)
            has_begun.set()


def test_an_upgrade_under_load_loses_nothing_and_names_the_old_supervisor(old: Engine, tmp_path: Path) -> None:
    engine = old
    run(engine, "echo", "--init", "-p", "8092:7", "busybox", "nc", "-ll", "-p", "7", "-e", "cat")
    run(engine, "counter", "--init", "busybox", "sh", "-c", "while :; do echo $((n=n+1)); usleep 5000; done")
    wait_at_gate = "until [ -e /gate/open ]; do sleep 0.1; done; exit 7"
    run(engine, "job", "-v", f"{tmp_path}:/gate", "busybox", "sh", "-c", wait_at_gate)
    before = pids(engine)
    assert "`ishmaeld finish-upgrade` replaces it" in run_ishmaeld("dry-run", *engine.arguments).stdout

    has_begun, is_over = Event(), Event()
    with ThreadPoolExecutor(1) as pool:
        client = pool.submit(echo_until, engine, 8092, has_begun, is_over)
        try:
            engine.wait_for(lambda: has_begun.is_set() or client.done())
            engine.stop()
            (tmp_path / "open").touch()
            job = Path(f"/proc/{before.pop('job')}")
            engine.wait_for(lambda: not job.exists())
            engine.source = ROOT
            engine.start()
            assert conditions(engine) == ["old_supervisor"]
        finally:
            is_over.set()
        client.result()

    assert engine.out("wait", "job") == "7"
    assert pids(engine) == before
    lines = engine.out("logs", "counter").split()
    assert lines == list(map(str, itertools.islice(itertools.count(1), max(len(lines), 1))))

    supervisors = set(engine.supervisors())
    engine.cli("stop", *before)
    engine.wait_for(lambda: not conditions(engine))
    assert not supervisors & set(engine.supervisors())
    assert engine.out("run", "--rm", "busybox", "echo", "new") == "new"
    assert "finish-upgrade" not in run_ishmaeld("dry-run", *engine.arguments).stdout


def test_the_command_asks_and_then_restarts_all_that_ran(old: Engine) -> None:
    engine = old
    deploy(engine, *SLEEP)
    run(engine, "sidecar", "--network", "container:plain", "--restart", "on-failure", *SLEEP)
    run(engine, "temporary", "--rm", *SLEEP)
    run(engine, "guest", "--network", "container:temporary", *SLEEP)
    run(engine, "one-off", "--label=com.docker.compose.oneoff=True", *SLEEP)
    run(engine, "stopped", *SLEEP)
    engine.cli("stop", "stopped")
    upgrade(engine)
    before, supervisors = pids(engine), set(engine.supervisors())

    status, output = outcome(finish_upgrade(engine), "n\n")
    assert (status, pids(engine)) == (1, before)
    assert "started again: app, db, plain, sidecar\n" in output
    assert all(f"{name} does not come back" in output for name in ("temporary", "guest", "one-off"))
    code, body = engine.request("POST", "/supervisor/replace")
    assert (code, b"temporary" in body) == (409, True), "a loss that the user has not seen is refused"

    status, output = outcome(finish_upgrade(engine), "y\n")
    assert status == 0, output
    after = pids(engine)
    assert after.keys() == {"app", "db", "plain", "sidecar"}
    assert not set(after.values()) & set(before.values())
    assert not supervisors & set(engine.supervisors())
    assert conditions(engine) == []
    app, db = (engine.json(f"/containers/{name}/json")["State"] for name in ("app", "db"))
    assert app["FinishedAt"] < db["FinishedAt"] < db["StartedAt"] < app["StartedAt"]
    install_cli_plugins(engine)
    assert "finish-upgrade" in engine.out("why", "plain")

    assert outcome(finish_upgrade(engine)) == (0, "The supervisor is up to date.\n")
    engine.cli("stop", "plain")
    engine.restart()
    assert pids(engine).keys() == {"app", "db", "sidecar"}
    assert engine.replay("verify").returncode == 0


def test_the_restart_raises_no_condition(old: Engine) -> None:
    engine = old
    engine.flags += ("--dependency-timeout=1", "--metrics-addr=127.0.0.1:9323")
    upgrade(engine)
    run(engine, "slow", "--stop-timeout=2", "busybox", "sleep", "10000")
    deploy(engine, *SLEEP)
    assert outcome(finish_upgrade(engine, "--force"))[0] == 0
    assert conditions(engine) == []
    assert "engine_daemon" in engine.in_namespace("curl", "-sS", "--noproxy", "*", "127.0.0.1:9323/metrics").stdout


def test_plugins_come_back_and_a_swarm_replaces_its_tasks(old: Engine) -> None:
    engine = old
    engine.add_uplink()
    engine.cli("swarm", "init")
    create(engine, "web", "--restart-delay=0s")
    (task,) = running(engine, "web", 1)
    stub = Stub("volumedriver", List=lambda _: {"Volumes": [{"Name": "remote"}]})
    with managed(engine, "nas", "volumedriver", stub):
        upgrade(engine)
        status, output = outcome(finish_upgrade(engine, "--force"))
        assert (status, "it is a task" in output) == (0, True), output
        assert engine.out("volume", "ls", "-q") == "remote"
    engine.wait_for(lambda: running(engine, "web", 1)[0]["ID"] != task["ID"], 60)
    assert len(pids(engine)) == 2
    assert "old_supervisor" not in conditions(engine)


def test_the_next_engine_finishes_after_the_command_and_the_engine_were_killed(old: Engine, tmp_path: Path) -> None:
    engine = old
    deploy(engine, "--stop-timeout=60", "-v", f"{tmp_path}:/gate", "busybox", "sh", "-c", SLOW_TO_STOP)
    upgrade(engine)
    before, supervisors = pids(engine), set(engine.supervisors())

    with finish_upgrade(engine, "--force") as command:
        engine.wait_for(Path(f"/proc/{before['app']}/root/stopping").exists)
        engine.wait_for(lambda: not Path(f"/proc/{before['plain']}").exists())
        command.kill()
    engine.kill()
    assert Path(f"/proc/{before['db']}").exists(), "one has ended, one is stopping, and this one waits for its turn"
    (tmp_path / "open").touch()
    engine.start()

    engine.wait_for(lambda: engine.json("/supervisor") == {"Outdated": False, "Replacing": False})
    engine.wait_for(lambda: pids(engine).keys() == before.keys() and all(pids(engine).values()))
    assert not supervisors & set(engine.supervisors())
    assert conditions(engine) == []


def test_the_command_waits_for_jobs_and_updates_and_reports_a_failed_start(old: Engine, tmp_path: Path) -> None:
    engine = old
    upgrade(engine)
    run(engine, "migration", *service("migration"), *SLEEP)
    engine.cli("create", "--name", "app", *service("app", "migration:service_completed_successfully:false"), *SLEEP)
    status, output = outcome(finish_upgrade(engine, "--force"))
    assert (status, "the job migration" in output) == (1, True), output

    engine.cli("rm", "-f", "migration", "app")
    install_plugin(engine)
    install_cli_plugins(engine)
    web = {"image": "busybox", "command": ["sleep", "1000"], "pull_policy": "never", "stop_signal": "SIGKILL"}
    file = tmp_path / "compose.yaml"
    file.write_text(json.dumps({"name": "shop", "services": {"web": web}}))
    engine.cli("compose", "-f", str(file), "up", "-d")
    check = {"test": "test -e /ready", "interval": "200ms", "retries": 1000}
    file.write_text(json.dumps({"name": "shop", "services": {"web": web | {"healthcheck": check}}}))
    with ThreadPoolExecutor(1) as pool:
        upgrading = pool.submit(engine.cli, "upgrade", "-f", str(file))
        engine.wait_for(lambda: "health" in engine.out("ps"), COMMAND_S)
        status, output = outcome(finish_upgrade(engine, "--force"))
        engine.cli("exec", "shop-web-1", "touch", "/ready")
        upgrading.result()
    assert (status, "the upgrade of shop" in output) == (1, True), output

    engine.cli("compose", "-f", str(file), "down")
    engine.forget()
    (tmp_path / "source").mkdir()
    run(engine, "fragile", "--mount", f"type=bind,src={tmp_path}/source,dst=/data", *SLEEP)
    (tmp_path / "source").rmdir()
    engine.wait_for(lambda: engine.request("POST", "/supervisor/replace?dry-run=1")[0] == 200)
    status, output = outcome(finish_upgrade(engine, "--force"))
    assert (status, "do not run again: fragile." in output) == (1, True), output
    assert pids(engine).keys() == {"plain"}
