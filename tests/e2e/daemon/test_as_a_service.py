"""The engine as a service manager runs it, from installation to removal. The trial `guest` uses systemd."""

import contextlib
import json
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import venv
import zipfile
from collections.abc import Iterator
from ipaddress import ip_network
from pathlib import Path

import pytest
import trio

from engine.aggregates.values.network.subnet import AddressPool, choose_subnet
from engine.daemon.bootstrap import GRACE_S
from scripts.package import installation, layout, wheels
from tests.e2e.upgrades.releases import set_aside
from tests.support.engine import COMMAND_S, ROOT, Engine, running_engine
from tests.support.models.counter import CAUSE, Add, counters
from tests.support.plugins.servers import exchange

pytestmark = [pytest.mark.root, pytest.mark.real_processes]


class Activated(Engine):
    """Gets its socket, its watchdog and its OOM score as from deploy/ishmael.service."""

    def start(self) -> None:
        if not self.socket.exists():
            self.listener = socket.create_server(str(self.socket), family=socket.AF_UNIX)
            self.manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            self.manager.bind(str(self.root / "notify"))
            self.manager.settimeout(COMMAND_S)
        variables = f"LISTEN_PID=$$ LISTEN_FDS=1 NOTIFY_SOCKET={self.root}/notify WATCHDOG_USEC=600000000"
        script = f'echo -500 >/proc/self/oom_score_adj; exec env {variables} "$@" 3<&0 </dev/null'
        with self.log.open("ab") as log:
            command = ["sh", "-c", script, "sh", *self.command("-H", "fd://")]
            self.process = subprocess.Popen(command, stdin=self.listener, stderr=log, cwd=ROOT)
        while not (select.select([self.manager], [], [], 0.1)[0] and self.manager.recv(100) == b"READY=1"):
            assert self.process.poll() is None, self.log_tails()
        assert self.manager.recv(100) == b"WATCHDOG=1"

    def command(self, *arguments: str) -> list[str]:
        return [
            "nsenter",
            f"--net=/run/netns/{self.name}",
            sys.executable,
            "-m",
            "engine",
            *arguments,
            *self.arguments[2:],
        ]


@pytest.fixture(scope="module")
def module_engine() -> Iterator[Activated]:
    with contextlib.closing(Activated("--default-bridge-name=ish0")) as engine:
        engine.links = len(engine.in_namespace("ip", "-o", "link").stdout.splitlines())
        engine.start()
        engine.load_busybox()
        yield engine


def run(command: list[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, cwd=ROOT, timeout=COMMAND_S)


def test_an_upgrade_keeps_containers_and_waiting_clients(engine: Activated) -> None:
    engine.cli("run", "-d", "--name", "web", "busybox", "sleep", "1000")
    assert "-500" not in engine.out("exec", "web", "cat", "/proc/1/oom_score_adj", "/proc/self/oom_score_adj")
    assert engine.request("GET", "/debug/vars")[0] == 404
    assert "It would take over: web" in run(engine.command("dry-run")).stdout
    engine.stop()
    waiting = socket.socket(socket.AF_UNIX)
    waiting.connect(str(engine.socket))
    waiting.sendall(b"GET /containers/json HTTP/1.0\r\n\r\n")
    engine.start()
    assert b'"/web"' in exchange(waiting, b"")


@pytest.mark.slow
def test_a_slow_request_is_answered_before_the_engine_ends(engine: Activated) -> None:
    name = engine.out(
        "run", "-d", "busybox", "sh", "-c", "trap 'echo asked' TERM; echo up; while :; do sleep 0.1; done"
    )
    engine.wait_for(lambda: engine.out("logs", name))
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(engine.socket))
        client.sendall(f"POST /containers/{name}/stop?t=-1 HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        engine.wait_for(lambda: "asked" in engine.out("logs", name))
        pid, process = engine.json(f"/containers/{name}/json")["State"]["Pid"], engine.process
        assert process is not None
        process.terminate()
        assert engine.manager.recv(100) == b"STOPPING=1"
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(GRACE_S + 0.5)
        os.kill(pid, signal.SIGKILL)
        answer = client.recv(4096).lower()
    process.wait(COMMAND_S)
    engine.start()
    engine.cli("rm", name)
    assert answer.startswith(b"http/1.1 204")
    assert b"connection: close" in answer


def test_a_dry_run_names_the_event_of_a_newer_version(tmp_path: Path) -> None:
    async def write() -> None:
        async with counters(tmp_path).running() as log:
            await log.execute(Add(name="a", amount=1), cause=CAUSE)

    trio.run(write)
    done = run([sys.executable, "-m", "engine", "dry-run", f"--data-root={tmp_path}"])
    assert done.returncode == 1
    assert "a newer version has written" in done.stderr
    assert "counter." in done.stderr


@pytest.mark.slow
def test_a_teardown_leaves_only_data(engine: Activated) -> None:
    engine.cli("run", "-d", "--init", "--name", "web", "--restart=always", "-p", "80:80", "busybox", "sleep", "1000")
    assert "ish0" in engine.in_namespace("ip", "link").stdout
    engine.stop()
    try:
        done = run(engine.command("teardown"))
        assert (done.returncode, done.stderr) == (0, "")
        engine.wait_for(lambda: not engine.supervisors())
        engine.wait_for(lambda: len(engine.in_namespace("ip", "-o", "link").stdout.splitlines()) == engine.links)
    finally:
        engine.start()  # Its socket still listens, so the clients of later tests would hang.
    engine.wait_for(lambda: engine.out("ps", "--format", "{{.Names}}") == "web")
    assert "`ishmaeld teardown` stopped web" in engine.replay("why", "web").stdout


@pytest.mark.slow
def test_a_teardown_does_not_start_a_stopped_container(engine: Activated) -> None:
    engine.cli("run", "-d", "--init", "--name", "halted", "--restart=always", "busybox", "sleep", "1000")
    engine.cli("stop", "halted")
    engine.stop()
    try:
        for _ in range(2):
            assert run(engine.command("teardown")).returncode == 0
        assert engine.replay("log", "--name", "container.start_requested").stdout.count("halted") == 1
    finally:
        engine.start()
    engine.wait_for(lambda: "halted" in engine.out("ps", "--format", "{{.Names}}"))


@pytest.mark.slow
def test_an_installation_has_every_file_and_its_removal_leaves_none(tmp_path: Path) -> None:
    sources = [path for home in ("engine", "replay") for path in (ROOT / home).rglob("*.*") if path.suffix != ".pyc"]
    with zipfile.ZipFile(wheels.build_wheel(tmp_path)) as wheel:
        expected = {str(path.relative_to(ROOT)) for path in sources if path.suffix in (".py", ".json", ".js")}
        assert expected <= set(wheel.namelist())
    assert "\ntrio==" in wheels.runtime_lock()
    assert "\npytest==" not in wheels.runtime_lock()
    layout.lay_out_files(tmp_path / "opt", "/opt", "1")
    assert "ExecStart=/opt/bin/ishmaeld" in (tmp_path / "opt/lib/systemd/system/ishmael.service").read_text()
    assert (tmp_path / "opt/libexec/docker/cli-plugins/docker-why").readlink().parent == Path(
        "/opt/lib/ishmael/current/bin"
    )
    installation.uninstall("/opt", str(tmp_path))
    assert all(path.is_dir() for path in (tmp_path / "opt").rglob("*"))


@pytest.mark.parametrize(
    ("programs", "command"),
    [(["getent"], "ishmaeld"), (["getent", "dockerd"], "ishmaeld -H unix:///run/ishmael.sock")],
    ids=["alone", "beside-docker"],
)
def test_an_installation_without_systemd_says_how_to_start_the_engine(
    tmp_path: Path, programs: list[str], command: str
) -> None:
    for program in programs:
        (tmp_path / program).symlink_to("/bin/true")
    for program in ("mkdir", "cat", "grep"):
        (tmp_path / program).symlink_to(f"/bin/{program}")
    script = 'mount -t tmpfs none /run && mount -t tmpfs none /etc && PATH="$0" exec /bin/sh "$1" installed'
    done = run(["unshare", "--mount", "sh", "-c", script, str(tmp_path), str(ROOT / "deploy/lifecycle")])
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.endswith(f"the engine was not started. Start it with: {command}\n")


@pytest.mark.parametrize(
    ("before", "step", "keys"),
    [
        ("", "installed", {"log-opts", "disk", "default-address-pools"}),
        (
            ": >/run/bin/dockerd; chmod +x /run/bin/dockerd",
            "installed",
            {"log-opts", "disk", "default-bridge-name", "ip-forward-no-drop", "default-address-pools"},
        ),
        ("mkdir /etc/ishmael; echo '{\"debug\": true}' >/etc/ishmael/daemon.json", "installed", {"debug"}),
        ("mkdir /var/lib/ishmael; : >/var/lib/ishmael/events.db", "installed", set()),
        ("", "upgraded", set()),
        (
            f"{sys.executable} -c 'from socket import *; socket(AF_UNIX).bind(\"/run/docker.sock\")'",
            "installed",
            {"log-opts", "disk", "default-address-pools"},
        ),
    ],
    ids=["new", "beside-docker", "configured", "installed-again", "upgraded", "dead-socket"],
)
def test_only_a_new_installation_gets_limits_for_the_disk_and_more_subnets(
    before: str, step: str, keys: set[str]
) -> None:
    script = f"""set -e
        for folder in /run /etc /var/lib; do mount -t tmpfs none $folder; done
        mkdir /run/bin; ln -s /bin/mkdir /bin/grep /run/bin; ln -s /bin/true /run/bin/getent
        {before}
        PATH=/run/bin /bin/sh "$0" {step} >&2
        cat /etc/ishmael/daemon.json 2>/dev/null || echo {{}}"""
    done = run(["unshare", "--mount", "--net", "sh", "-c", script, str(ROOT / "deploy/lifecycle")])
    settings = json.loads(done.stdout)
    assert set(settings) == keys
    assert ("keeps 10% of the disk" in done.stderr) == ("disk" in keys)
    assert settings.get("disk") in (None, {"keep-free": "10%"})
    if "default-address-pools" in keys:
        pools = [AddressPool(**pool) for pool in settings["default-address-pools"]]
        subnets = [str(net) for pool in pools for net in ip_network(pool.base).subnets(new_prefix=pool.size)]
        assert len(set(subnets)) > 500
        assert choose_subnet(subnets[:500], pools) == subnets[500]
        if "default-bridge-name" not in keys:
            assert subnets[:31] == [choose_subnet(subnets[:taken]) for taken in range(31)], "as in Docker"


@pytest.mark.parametrize("was_migrated", [False, True])
def test_an_installation_does_not_start_containers_that_docker_has_too(was_migrated: bool) -> None:
    script = f"""set -e
        for folder in /run /etc /var/lib; do mount -t tmpfs none $folder; done
        mkdir -p /run/bin /run/systemd/system /var/lib/ishmael; ln -s /bin/mkdir /bin/grep /run/bin
        for program in getent dockerd; do ln -s /bin/true /run/bin/$program; done
        printf '#!/bin/sh\\necho "$@" >>/run/calls' >/run/bin/systemctl; chmod +x /run/bin/systemctl; : >/run/calls
        {": >/var/lib/ishmael/migration.json" if was_migrated else ""}
        PATH=/run/bin /bin/sh "$0" installed >&2
        cat /run/calls"""
    done = run(["unshare", "--mount", "sh", "-c", script, str(ROOT / "deploy/lifecycle")])
    assert (done.returncode, "enable" in done.stdout) == (0, not was_migrated), done.stderr
    assert ("both would run them" in done.stderr) == was_migrated


STAND_IN = """
import sys

def main():
    if sys.argv[1:] == ["dry-run"]:
        return %d
    print("started", flush=True)
    sys.stdin.read()
    from engine.late import BUILD
    print(BUILD)
"""


@pytest.mark.slow
def test_a_process_keeps_its_build_through_upgrades(tmp_path: Path) -> None:
    """The engine imports the swarm and the builder late, and starts processes from its files all the time."""
    home = tmp_path / layout.HOME

    def install(build: str, dry_run_status: int = 0) -> int:
        for replaced in (tmp_path / layout.UNPACKED, tmp_path / "bin", tmp_path / "libexec"):
            shutil.rmtree(replaced, ignore_errors=True)
        layout.lay_out_files(tmp_path, str(tmp_path), build)
        venv.create(tmp_path / layout.UNPACKED, symlinks=True)  # in place of the bundled interpreter
        engine = tmp_path / layout.SITE_PACKAGES / "engine"
        engine.mkdir()
        (engine / "__main__.py").write_text(STAND_IN % dry_run_status)
        (engine / "late.py").write_text(f"BUILD = {build!r}")
        return subprocess.call([home / "lifecycle", "activate"])

    def start() -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [tmp_path / "bin/ishmaeld"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert process.stdout.readline() == "started\n"
        return process

    assert install("first") == 0
    running = start()
    assert (install("second"), install("third"), install("refused", 1)) == (0, 0, 1)
    assert running.communicate()[0] == "first\n"
    assert start().communicate()[0] == "third\n"
    assert install("fourth") == 0
    assert sorted(os.listdir(home / "versions")) == ["fourth", "third"]


@pytest.mark.slow
def test_a_restore_keeps_the_files_of_newer_containers(engine: Activated, tmp_path: Path) -> None:
    engine.cli("run", "--name", "early", "-e", "KEY=1", "busybox", "env")
    blob = engine.data_root / "content" / engine.out("commit", "early", "gone").replace(":", "/")
    for name in ("dropped", "unused"):
        engine.cli("volume", "create", name)
    assert engine.replay("backup", str(tmp_path)).returncode == 0
    engine.cli("volume", "rm", "dropped")
    engine.cli("rmi", "gone")
    engine.forget()
    engine.wait_for(lambda: not blob.exists())
    engine.cli("run", "--name", "late", "busybox", "touch", "/precious")
    engine.stop()
    refused, done = (run(engine.command("restore", str(tmp_path), *more)) for more in ((), ("--force",)))
    engine.start()
    assert (refused.returncode, done.returncode) == (1, 0), done.stderr
    assert "does not contain the containers late. " in refused.stderr
    assert "have no files: dropped. " in done.stdout
    assert "These images have lost their files: docker.io/library/gone:latest. " in done.stdout
    engine.cli("rmi", "gone")
    assert engine.out("ps", "-a", "--format", "{{.Names}}") == "early"
    assert "KEY=1" in engine.out("start", "-a", "early")
    assert set_aside(engine, "*/upper/precious")
    outcomes = engine.post("/drift/repair?confirm=dropped")
    assert {outcome["error"] for outcome in outcomes} == {""}
    assert "crashed" not in engine.replay("why").stdout


@pytest.mark.slow
def test_a_restore_keeps_the_files_of_a_container_whose_removal_was_undone(engine: Activated, tmp_path: Path) -> None:
    for name in ("undone", "removed"):
        engine.cli("run", "--name", name, "busybox", "touch", f"/{name}")
        engine.cli("rm", name)
    assert engine.replay("backup", str(tmp_path)).returncode == 0
    engine.post("/undo/restore?name=undone")
    engine.stop()
    done = run(engine.command("restore", str(tmp_path), "--force"))
    engine.start()
    assert done.returncode == 0, done.stderr
    engine.post("/undo/restore?name=removed")
    engine.forget()  # as when the time of the backup's records is over
    (precious,) = set_aside(engine, "*/upper/undone")
    assert f"The files of {precious.parts[-3][:12]} are in" in done.stdout
    assert engine.json("/drift") == []


@pytest.mark.slow
def test_the_supervisor_does_not_hold_up_a_shutdown_and_loses_nothing() -> None:
    """The last step of a shutdown sends SIGTERM to all processes, and waits 90 seconds for them."""
    script = "trap 'echo bye; exit 3' TERM; echo ready; while :; do sleep 1000 & wait; done"
    with running_engine() as engine:
        engine.cli("run", "-d", "--name", "web", "busybox", "sh", "-c", script)
        engine.wait_for(lambda: "ready" in engine.out("logs", "web"))
        container_pid = engine.json("/containers/web/json")["State"]["Pid"]
        engine.stop()
        for pid in (*engine.supervisor_and_copier(), container_pid):
            os.kill(pid, signal.SIGTERM)
        engine.wait_for(lambda: not engine.supervisors())
        engine.start()
        assert (engine.out("wait", "web"), engine.out("logs", "web")) == ("3", "ready\nbye")


@pytest.mark.slow
def test_a_sigterm_before_the_last_start_of_the_engine_does_not_end_the_supervisor() -> None:
    """`systemctl kill` signals the supervisor too. Only its memory has the traffic of a run that ends later."""
    with running_engine() as engine:
        engine.cli("run", "-d", "--name", "web", "busybox", "sleep", "1000")
        container_pid = engine.json("/containers/web/json")["State"]["Pid"]
        for pid in engine.supervisor_and_copier():
            os.kill(pid, signal.SIGTERM)
        engine.stop()
        engine.start()
        engine.stop()
        os.kill(container_pid, signal.SIGKILL)
        engine.wait_for(lambda: any((engine.data_root / "supervisor/exits").iterdir()))
        engine.start()
        assert engine.out("wait", "web") == "137"
        (exited,) = engine.replay("log", "--json", "--name", "container.exited", "web").stdout.splitlines()
        assert json.loads(exited)["data"]["usage"]["network_sent_bytes"] is not None


def test_the_installed_pages_have_no_dead_links(tmp_path: Path) -> None:
    layout.lay_out_files(tmp_path, "/usr", "1")
    links = [
        (page, target)
        for page in (tmp_path / "share/doc/ishmael").rglob("*.md")
        for target in re.findall(r"\]\(([\w./-]+)[#)]", page.read_text())
    ]
    assert links
    assert [(page.name, target) for page, target in links if not (page.parent / target).exists()] == []


def test_the_pages_for_contributors_are_named_but_not_installed(tmp_path: Path) -> None:
    layout.lay_out_files(tmp_path, "/usr", "1")
    documents = tmp_path / "share/doc/ishmael"
    assert not (documents / "internals").exists()
    page = (documents / "concepts/processes.md").read_text()
    assert "threat model (`docs/internals/design/security.md` in the repository)" in page


MOUNT_A_VOLUME = "mount --bind /run/own /var/lib/ishmael/volumes/bound"
RUN_A_CONTAINER = "mkdir -p /run/ishmael/groups; touch /run/ishmael/groups/4f5e"
RUN_AN_ENGINE = "exec 9>/var/lib/ishmael/lock; flock 9"


@pytest.mark.parametrize(
    ("before", "after", "is_deleted"),
    [
        pytest.param("", "", True, id="unused"),
        pytest.param(MOUNT_A_VOLUME, "", False, id="a-mounted-volume"),
        pytest.param("", MOUNT_A_VOLUME, False, id="a-volume-mounted-later"),
        pytest.param("", "touch /var/lib/ishmael/migration.json", False, id="migrated-later"),
        pytest.param("mount --bind /run/own /etc/ishmael/certs.d", "", False, id="mounted-certificates"),
        pytest.param(RUN_A_CONTAINER, "", False, id="containers-run"),
        pytest.param("", RUN_A_CONTAINER, False, id="containers-run-later"),
        pytest.param(RUN_AN_ENGINE, "", False, id="an-engine-runs"),
        pytest.param("", RUN_AN_ENGINE, False, id="an-engine-runs-later"),
        pytest.param("", "mkdir /var/lib/ishmael/1.1; exec 9>/var/lib/ishmael/1.1/lock; flock 9", False, id="remapped"),
        pytest.param("touch /var/lib/ishmael/lock", "", True, id="an-engine-has-run"),
    ],
)
def test_the_command_that_a_purge_prints_deletes_only_the_engines_files(
    before: str, after: str, is_deleted: bool
) -> None:
    script = f"""set -e
        for folder in /run /etc /var/lib; do mount -t tmpfs none $folder; done
        mkdir -p /etc/ishmael/certs.d /var/lib/ishmael/volumes/bound /run/own
        touch /etc/ishmael/daemon.json /var/lib/ishmael/events.db /run/own/file
        {before}
        /bin/sh "$0" remove
        /bin/sh "$0" purge >/run/advice
        ls /etc/ishmael/daemon.json /var/lib/ishmael/events.db >&2
        {after}
        grep '^  ' /run/advice | /bin/sh >&2 || true
        find /etc /var/lib /run/own -mindepth 1 -maxdepth 1"""
    done = run(["unshare", "--mount", "sh", "-c", script, str(ROOT / "deploy/debian/postrm")])
    left = () if is_deleted else ("/etc/ishmael", "/var/lib/ishmael")
    assert set(done.stdout.split()) == {"/run/own/file", *left}, done.stderr


def test_a_removal_says_what_becomes_of_rootless_engines(tmp_path: Path) -> None:
    for program in ("stat", "rm", "rmdir"):
        (tmp_path / program).symlink_to(shutil.which(program))
    script = """set -e
        for folder in /run /etc; do mount -t tmpfs none $folder; done
        mkdir -p /run/user/1000/ishmael; echo carol:x:1000:1000::/: >/etc/passwd; chown 1000 /run/user/1000/ishmael
        PATH="$1" /bin/sh "$0" removing "$1"/home"""
    done = run(["unshare", "--mount", "sh", "-c", script, str(ROOT / "deploy/lifecycle"), str(tmp_path)])
    assert "The rootless engine of carol is not stopped" in done.stdout, done.stderr
