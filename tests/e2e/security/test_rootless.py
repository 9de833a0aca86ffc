"""An engine without root. It has no cgroups here; `make trial NAME=guest PART=package` tries the delegated ones."""

import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.undo.conftest import ANY_DISK
from tests.support.clients.buildx import install_buildx
from tests.support.commands.name_server import NAME_SERVER
from tests.support.guides import Guide
from tests.support.network.neighbour_host import standing_in
from tests.support.processes import everybody
from tests.support.rootless import FIRST_SUBORDINATE, USER, RootlessEngine
from tests.support.servers.registry import tool
from tests.support.upgrade import one_service

pytestmark = pytest.mark.root
HOST = "192.0.2.2"
WEB = ("busybox", "httpd", "-f", "-h", "/etc")


@pytest.fixture(scope="module")
def own() -> Iterator[RootlessEngine]:
    rootless = RootlessEngine()
    probe = rootless.run(
        "unshare", "--map-auto", "-rnmpf", "--mount-proc", rootless.python, "-c", "import engine, msgspec"
    )
    if probe.returncode:
        subprocess.run(["ip", "netns", "delete", rootless.name], check=True)
        shutil.rmtree(rootless.root)
        pytest.skip(f"an ordinary user cannot run Python in a user namespace here: {probe.stderr}")
    try:
        rootless.add_uplink(f"{HOST}/24")
        rootless.in_namespace("ip", "route", "replace", "default", "via", "192.0.2.1")
        rootless.in_namespace("ip", "route", "add", "172.18.0.0/16", "dev", "eth0")
        (rootless.home / ".config/ishmael").mkdir(parents=True)
        runc = {"runc": {"path": str(shutil.copy(tool("runc"), rootless.home))}}
        (rootless.home / ".config/ishmael/daemon.json").write_text(json.dumps({"runtimes": runc, "undo": ANY_DISK}))
        rootless.start()
        rootless.load_busybox()
        rootless.cli("network", "create", "shop")
        rootless.cli("run", "-d", "--name", "web", "-h", "web", "--network", "shop", "-p", "8080:80", *WEB)
        yield rootless
    finally:
        print(rootless.log_tails())
        rootless.close()


def answers(engine: RootlessEngine, address: str = "127.0.0.1:8080") -> None:
    get = ("busybox", "wget", "-Y", "off", "-qO-", f"http://{address}/hostname")
    engine.wait_for(lambda: engine.in_namespace(*get, check=False).stdout == "web\n")


def reaches(engine: RootlessEngine, address: str) -> bool:
    get = ("timeout", "2", "wget", "-qO-", f"http://{address}:8080/hostname")
    return engine.out("run", "--rm", "--init", "busybox", *get, check=False) == "web"


def uplinks(engine: RootlessEngine) -> list[int]:
    return [pid for pid, title in everybody("cmdline") if f"{engine.exec_root}/network".encode() in title]


def test_the_guide_works_as_it_is_written(own: RootlessEngine, tmp_path: Path) -> None:
    with Guide("guides/rootless.md", tmp_path) as guide:
        guide.run(own, XDG_RUNTIME_DIR=str(own.runtime))


def test_an_ordinary_user_publishes_a_port(own: RootlessEngine) -> None:
    """The socket is in the user's runtime folder, and the container's root is the user."""
    answers(own)
    info = own.json("/info")
    assert ("name=rootless" in info["SecurityOptions"], info["CgroupDriver"]) == (True, "none")
    assert os.stat(f"/proc/{own.json('/containers/web/json')['State']['Pid']}").st_uid == USER
    assert "docker0" not in own.in_namespace("ip", "link").stdout
    assert "permission denied" in own.cli("run", "--rm", "-p", "80:80", *WEB, check=False).stderr
    assert "172.19.0." in own.out("run", "--rm", "--network", "shop", "busybox", "nslookup", "-type=a", "web.")


def test_the_group_of_the_user_cannot_enter_the_roots(own: RootlessEngine) -> None:
    assert [root.stat().st_mode & 0o077 for root in (own.data_root, own.exec_root)] == [0, 0]


def test_the_log_names_the_user_and_the_tools_find_it(own: RootlessEngine) -> None:
    create = f"import docker; docker.APIClient({own.host!r}).create_volume('hers')"
    assert own.run(own.python, "-c", create).stderr == ""
    assert "carol" in own.run(own.python, "-m", "replay", "why", "hers").stdout
    assert own.run(own.python, "-m", "engine", "doctor", "--rootless").stdout == "the host matches the log\n"


@pytest.mark.parametrize(
    "options",
    [
        "--network=host --ipc=host --uts=host",
        "--network=container:web --pid=container:web --cgroupns=private",
        "--runtime=runc",
        "--privileged --oom-score-adj=-500",
        "--read-only --init -t -u 1000:1000 -v data:/data --domainname=example.org",
    ],
)
def test_containers_and_execs_run_with_various_options(own: RootlessEngine, options: str) -> None:
    name = own.out("run", "-d", "--device=/dev/zero:/dev/nought", *options.split(), "busybox", "sleep", "1000")
    assert own.out("exec", name, "sh", "-c", "ls /sys/class >/dev/null && head -c3 /dev/nought") == "\0\0\0"
    assert "sleep 1000" in own.out("top", name)
    assert "httpd" not in own.out("top", name)
    own.cli("run", "--rm", f"--pid=container:{name}", "busybox", "true")
    own.cli("rm", "-f", name)


def test_the_hosts_pid_namespace_is_refused(own: RootlessEngine) -> None:
    before = own.out("ps", "-aq")
    assert "refuses --pid host" in own.cli("run", "--pid=host", "busybox", "true", check=False).stderr
    assert own.out("ps", "-aq") == before


def test_a_container_that_sees_the_hosts_processes_cannot_enter_the_engines_helpers(own: RootlessEngine) -> None:
    """They have its user, and fewer capabilities. The root of slirp4netns has /run, with the engine's socket."""
    own.wait_for(lambda: reaches(own, HOST))
    helpers = [str(pid) for pid in (*uplinks(own), *own.supervisors())]
    script = 'for pid; do if ls "/host/$pid/root/" >/dev/null; then echo "$pid"; fi; done'
    assert own.out("run", "--rm", "-v=/proc:/host", "busybox", "sh", "-c", script, "sh", *helpers, "self") == "self"


def test_a_container_with_the_hosts_devices_gets_a_terminal(own: RootlessEngine) -> None:
    name = own.out("run", "-d", "-v", "/dev:/dev", "busybox", "sleep", "1000")
    try:
        assert own.out("exec", "-t", name, "tty").startswith("/dev/pts/")
    finally:
        own.cli("rm", "-f", name)


def test_files_belong_to_the_user_and_its_subordinate_ids(own: RootlessEngine) -> None:
    script = "touch /h/a /h/b; chown 7 /h/b; touch /host/passwd"
    done = own.cli(
        "run", "--rm", "-v", f"{own.home}:/h", "-v", f"{own.root}:/host", "busybox", "sh", "-c", script, check=False
    )
    assert "Permission denied" in done.stderr
    assert [(own.home / name).stat().st_uid for name in "ab"] == [USER, FIRST_SUBORDINATE + 6]


def test_a_step_gets_its_secret(own: RootlessEngine, tmp_path: Path) -> None:
    install_buildx(own)
    (tmp_path / "Dockerfile").write_text("FROM busybox\nRUN --mount=type=secret,id=s,uid=7 grep -q / /run/secrets/s")
    own.cli("build", "--secret", "id=s,env=PATH", str(tmp_path))


def test_a_replaced_folder_stays_replaced_in_builds_commits_and_archives(
    own: RootlessEngine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DOCKER_BUILDKIT", "0")  # also on a machine that has buildx
    (tmp_path / "Dockerfile").write_text("FROM busybox\nCOPY Dockerfile /d/old\nRUN rm -r /d; mkdir /d; touch /d/new\n")
    own.cli("build", "-t", "built", str(tmp_path))
    assert own.out("run", "--name", "changed", "built", "sh", "-c", "ls /d; rm -r /d; mkdir /d") == "new"
    own.cli("cp", str(tmp_path / "Dockerfile"), "changed:/d/last")
    own.cli("commit", "changed", "committed")
    assert own.out("run", "--rm", "committed", "ls", "/d") == "last"
    archive = own.request("GET", "/images/committed/get")[1]
    assert b"user.overlay" not in archive
    assert b"user.ishmael" not in archive


def test_features_that_need_cgroups_or_root_report_an_error(own: RootlessEngine) -> None:
    assert "Limitation discarded" in own.cli("run", "--rm", "-m", "20m", "busybox", "true").stderr
    assert "without cgroups" in own.cli("pause", "web", check=False).stderr
    assert "rootless" in own.cli("swarm", "init", check=False).stderr
    assert own.json("/containers/web/stats?stream=0&one-shot=1")["memory_stats"]["usage"] > 0
    assert "/etc/subuid" in own.cli("run", "--rm", "-u", "70000", "busybox", "true", check=False).stderr
    for option in ("--security-opt=userns=auto", "--volume=/usr:/src:ro,idmap"):
        assert "a rootless engine may not" in own.cli("create", option, "busybox", check=False).stderr
    own.cli("commit", "web")


@pytest.mark.parametrize("program", ["pasta", "slirp4netns"])
def test_containers_outlive_the_engine_and_reach_other_hosts(own: RootlessEngine, program: str) -> None:
    if not shutil.which(program):
        pytest.skip(f"needs {program}")
    before = own.json("/containers/web/json")["State"]
    own.kill()
    own.wait_for(lambda: not uplinks(own))
    own.flags = ("--rootless-network", program)
    own.start()
    answers(own)
    assert own.json("/containers/web/json")["State"] == before
    own.wait_for(lambda: reaches(own, HOST))
    os.kill(uplinks(own)[0], 9)
    own.wait_for(lambda: reaches(own, HOST))
    assert not reaches(own, "169.254.213.2")  # the gateway must not stand for the host's loopback


@pytest.mark.parametrize("engine_too", [False, True])
def test_no_container_outlives_its_supervisor(own: RootlessEngine, engine_too: bool) -> None:
    seconds = f"{os.getpid()}0001"
    own.cli("run", "-d", "-u", "5", "busybox", "sleep", seconds)
    if engine_too:
        own.kill()
    own.end_supervisor()
    if engine_too:
        own.wait_for(lambda: not own.supervisors())
        own.start()
    own.wait_for(lambda: not any(seconds.encode() in title for _, title in everybody("cmdline")))
    own.wait_for(lambda: not own.json("/containers/json"))
    own.cli("start", "web")
    answers(own)


@pytest.mark.slow
def test_commands_that_only_report_leave_the_containers_of_a_dead_supervisor(own: RootlessEngine) -> None:
    own.cli("start", "web")
    command_line = Path(f"/proc/{own.json('/containers/web/json')['State']['Pid']}/cmdline")
    own.stop_with_supervisor()
    try:
        assert "reads all" in own.run(own.python, "-m", "engine", "dry-run", "--rootless").stdout
        report = own.run(own.python, "-m", "engine", "doctor", "--rootless").stdout
        assert "the engine is not running. Start it with `systemctl --user restart ishmael`" in report
        assert b"httpd" in command_line.read_bytes()
    finally:
        own.start()
        own.cli("start", "web")


@pytest.mark.slow
def test_a_folder_is_restored_with_the_owners_of_its_files(own: RootlessEngine) -> None:
    options = ("-v", f"{own.home}/config:/config", "busybox", "sh", "-c")
    own.cli("run", "--name", "wiki", *options, "echo old > /config/page; chown 33 /config/page; sleep 1.1")
    for name in ("one", "two"):
        assert b'"aux"' in own.request("POST", f"/snapshots/create?of={own.home}/config&name={name}")[1]
    own.cli("run", "--rm", *options, "echo new > /config/page; chown 0 /config/page")
    assert b'"aux"' in own.request("POST", "/snapshots/restore?snapshot=@two")[1]
    assert own.out("run", "--rm", *options, "cat /config/page; stat -c %u /config/page").split() == ["old", "33"]
    own.request("DELETE", "/containers/wiki")
    for row in own.json("/snapshots"):
        own.request("DELETE", f"/snapshots/@{row['Name']}")


@pytest.mark.parametrize(
    ("owner", "is_restored"),
    [((USER, 2000), False), ((2001, USER), False), ((FIRST_SUBORDINATE + 65533, FIRST_SUBORDINATE + 65533), True)],
    ids=["another-group", "another-user", "nobody-of-a-container"],
)
def test_a_restore_does_not_give_the_files_of_others_to_nobody(
    own: RootlessEngine, owner: tuple[int, int], is_restored: bool
) -> None:
    """In the engine's user namespace, all three appear as 65534."""
    folder = own.home / f"team-{owner[0]}-{owner[1]}"
    own.cli("run", "--name", "team", "-v", f"{folder}:/team", "busybox", "true")
    report = folder / "report"
    report.write_text("old")
    os.chown(report, *owner)
    try:
        assert b'"aux"' in own.request("POST", f"/snapshots/create?of={folder}&name=one")[1]
        report.write_text("newer")
        _, answer = own.request("POST", "/snapshots/restore?snapshot=@one")
        assert (report.stat().st_uid, report.stat().st_gid) == owner
        assert report.read_text() == ("old" if is_restored else "newer")
        assert is_restored or b"outside the engine's user namespace" in answer
    finally:
        own.request("DELETE", "/containers/team")
        for row in own.json("/snapshots"):
            own.request("DELETE", f"/snapshots/@{row['Name']}")


@pytest.mark.parametrize("owner", [USER, 2001], ids=["own-file", "file-of-another-user"])
def test_a_restore_warns_if_it_cannot_know_the_owner_of_a_file(own: RootlessEngine, owner: int) -> None:
    own.cli("run", "--rm", "-v", "reports:/reports", "busybox", "touch", "/reports/june")
    report = Path(own.json("/volumes/reports")["Mountpoint"], "june")
    os.chown(report, owner, -1)
    try:
        assert b'"aux"' in own.request("POST", "/snapshots/create?of=reports&name=one")[1]
        report.unlink()
        _, answer = own.request("POST", "/snapshots/restore?snapshot=@one")
        assert report.exists()
        assert (b"nobody (65534), such as '/june'" in answer) == (report.stat().st_uid != owner)
    finally:
        for row in own.json("/snapshots"):
            own.request("DELETE", f"/snapshots/@{row['Name']}")
        own.request("DELETE", "/volumes/reports")


@pytest.mark.parametrize(("added", "expected"), [("uploads/file", "old"), ("cache/file", "newer")])
def test_a_directory_of_the_hosts_root_does_not_stop_a_restore_halfway(
    own: RootlessEngine, added: str, expected: str
) -> None:
    """Everybody may delete a file in `uploads`, but only root in `cache`."""
    folder = own.home / f"site-{expected}"
    own.cli("run", "--name", "site", "-v", f"{folder}:/site", "busybox", "sh", "-c", "printf old | tee /site/a /site/z")
    (folder / "uploads").mkdir()
    (folder / "uploads").chmod(0o777)
    pages = (folder / "a", folder / "z")
    try:
        assert b'"aux"' in own.request("POST", f"/snapshots/create?of={folder}&name=one")[1]
        (folder / added).parent.mkdir(0o755, exist_ok=True)
        for file in (*pages, folder / added):
            file.write_text("newer")
        _, answer = own.request("POST", "/snapshots/restore?snapshot=@one")
        assert [page.read_text() for page in pages] == [expected, expected]
        assert (b'"aux"' if expected == "old" else b"/cache: cannot delete") in answer
    finally:
        own.request("DELETE", "/containers/site")
        for row in own.json("/snapshots"):
            own.request("DELETE", f"/snapshots/@{row['Name']}")


def test_a_rollback_changes_nothing_if_a_hidden_program_has_its_port(own: RootlessEngine) -> None:
    """The engine sees the socket, but may not look into the process that has it."""
    one_service.up(own, "api", "--stop-timeout=0", "-p", "8090:80", *WEB)
    one_service.upgrade(own, "api", "--stop-timeout=0", *WEB)
    before = own.json("/containers/api/json")
    with standing_in(own.name), socket.create_server(("", 8090)):
        status, answer = own.request("POST", "/upgrades/api/rollback")
    after = own.json("/containers/api/json")
    own.request("DELETE", "/containers/api?force=1")
    assert (status, after) == (409, before)
    assert b"port 8090/tcp is in use by a program on the host" in answer


def test_undo_knows_the_program_of_a_client(own: RootlessEngine) -> None:
    """It needs that to take the slow steps of one `docker system prune` for one removal."""
    own.post("/volumes/create", {"Name": "scratch"})
    docker = str(shutil.copy(tool("docker"), own.home / "docker"))
    assert own.run(docker, "-H", own.host, "volume", "rm", "scratch").returncode == 0
    removal = own.json("/undo")[0]
    assert (removal["User"], removal["Program"]) == ("carol", "docker")


def test_a_user_without_subordinate_ids_gets_instructions(own: RootlessEngine) -> None:
    file = own.root / "etc/subgid"
    before = file.read_text()
    file.write_text("")
    done = own.run(own.python, "-m", "engine", "--rootless", "--exec-root", str(own.runtime / "other"))
    file.write_text(before)
    assert "usermod --add-subgids" in done.stderr


def test_ranges_of_ids_may_overlap_and_include_the_user(own: RootlessEngine) -> None:
    """`usermod --add-subuids` keeps the old line beside a wider one. Recipes for userns-remap add the user's own id."""
    file = own.root / "etc/subuid"
    before = file.read_text()
    file.write_text(f"{before}carol:{FIRST_SUBORDINATE}:200000\n{USER}:{FIRST_SUBORDINATE + 5}:10\ncarol:{USER}:1\n")
    enter = "from engine.drivers.linux.host.rootless import enter; enter('/nonexistent')"
    try:
        done = own.run(own.python, "-c", f"{enter}; print(open('/proc/self/uid_map').read())")
    finally:
        file.write_text(before)
    assert list(map(int, done.stdout.split())) == [0, USER, 1, 1, FIRST_SUBORDINATE, 200000], done.stderr


def test_a_command_of_root_does_not_take_the_data_root_from_its_user(own: RootlessEngine) -> None:
    roots = ("--data-root", str(own.data_root), "--exec-root", str(own.exec_root))
    done = own.in_namespace(sys.executable, "-m", "engine", "teardown", *roots, check=False)
    assert own.data_root.stat().st_uid == USER
    assert "belongs to a rootless engine" in done.stderr


def test_a_user_beyond_the_range_is_refused_with_the_remedy(own: RootlessEngine) -> None:
    assert "ishmaeld teardown --rootless" in own.cli("run", "--rm", "-u100000", "busybox", "true", check=False).stderr


def test_a_command_in_a_deleted_folder_kills_no_container(own: RootlessEngine) -> None:
    name = own.out("run", "-d", "busybox", "sleep", "1000")
    script = 'export PYTHONPATH="$PWD"; mkdir ~/gone; cd ~/gone; rmdir ~/gone; exec "$0" -m engine --rootless'
    try:
        assert "running" in own.run("sh", "-ec", script, own.python).stderr
        own.cli("exec", name, "true")
    finally:
        own.cli("rm", "-f", name)


def test_containers_are_not_killed_because_the_supervisors_socket_is_missing(own: RootlessEngine) -> None:
    path = own.exec_root / "supervisor.sock"
    moved = path.rename(path.with_name("moved.sock"))
    try:
        done = own.run(own.python, "-m", "engine", "dry-run", "--rootless")
    finally:
        moved.rename(path)
    own.cli("exec", "web", "true")
    assert "a supervisor that cannot be reached" in done.stderr


def test_an_egress_list_is_refused(own: RootlessEngine) -> None:
    """The engine has no firewall of the host in which to enforce it."""
    refused = own.cli("create", "--security-opt", "egress=none", "busybox", "true", check=False)
    assert "the egress list cannot be enforced: a rootless engine" in refused.stderr


def test_a_privileged_port_is_refused_with_the_remedy(own: RootlessEngine) -> None:
    refusal = own.cli("run", "--rm", "-p", "80:80", "busybox", "true", check=False).stderr
    assert "sysctl net.ipv4.ip_unprivileged_port_start=80" in refusal


def test_the_default_bridge_reaches_a_name_server_on_the_hosts_loopback(own: RootlessEngine, tmp_path: Path) -> None:
    own.stop_with_supervisor()
    (own.root / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
    own.start()
    own.cli("start", "web")
    install_buildx(own)
    lookup = "nslookup -type=a x.example | grep 192.0.2.7"
    (tmp_path / "Dockerfile").write_text(f"FROM busybox\nRUN {lookup}")
    command = ["nsenter", f"--net=/run/netns/{own.name}", sys.executable, "-c", NAME_SERVER]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout.readline() == "ready\n"
            own.cli("run", "--rm", "busybox", "sh", "-c", lookup)
            own.cli("build", str(tmp_path))
        finally:
            server.kill()


@pytest.mark.slow
def test_an_engine_that_is_restarted_after_newgrp_runs_containers(own: RootlessEngine) -> None:
    own.cli("start", "web")  # It keeps the supervisor, and with it the namespace.
    own.group = 100
    try:
        own.restart()
        own.cli("run", "--rm", "busybox", "touch", "/bin/new")
    finally:
        own.group = USER
        own.restart()


@pytest.mark.slow
def test_containers_run_if_proc_and_sys_have_other_options_for_access_times(own: RootlessEngine) -> None:
    """WSL 2 mounts both with `noatime`."""
    own.stop_with_supervisor()
    own.mount_script = "mount -o remount,bind,noatime /proc; mount -o remount,bind,nodiratime /sys"
    try:
        own.start()
        own.cli("run", "--rm", "busybox", "ls", "/proc/1", "/sys/class")
    finally:
        own.mount_script = ""


@pytest.mark.slow
def test_the_engine_names_a_changed_primary_group(own: RootlessEngine) -> None:
    passwd = own.root / "etc/passwd"
    former = passwd.read_text()
    own.stop_with_supervisor()
    own.group = 100
    passwd.write_text(former.replace(f"{USER}:{USER}", f"{USER}:100"))
    try:
        with pytest.raises(AssertionError, match=f"with other ids .gid 0 was {USER}"):
            own.start()
    finally:
        own.stop_with_supervisor()
        own.group = USER
        passwd.write_text(former)
        own.start()


@pytest.mark.slow
def test_the_engine_names_a_changed_range_of_ids_and_accepts_a_longer_one(own: RootlessEngine) -> None:
    subuid = own.root / "etc/subuid"
    own.stop_with_supervisor()
    subuid.write_text(f"carol:{FIRST_SUBORDINATE + 100_000}:65536\n")
    try:
        with pytest.raises(AssertionError, match=f"with other ids .uid 1 was {FIRST_SUBORDINATE}"):
            own.start()
    finally:
        own.stop()
        subuid.write_text(f"carol:{FIRST_SUBORDINATE}:65537\n")
        own.start()
