"""A container that has the socket is named in the log and judged by rules, and cannot pass for somebody else."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from engine.api.http.listener import API_LIMITS
from tests.support.clients.in_container import docker_cli_options, run_client
from tests.support.engine import Engine, UnixConnection, running_engine
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root
RULES = [
    {"users": ["*"], "allow": ["*"]},
    {"containers": ["trusted*"], "allow": ["volume.create"]},
    {"containers": ["job*"], "allow": ["container.update", "container.kill", "container.egress"]},
    {"containers": ["harness*"], "allow": ["container.set-egress"]},
]
DENIED = "authorization denied: no rule allows volume.create"
UNIDENTIFIED = "authorization denied: the client cannot be identified"


@pytest.fixture(scope="module")
def module_engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    config = tmp_path_factory.mktemp("clients") / "daemon.json"
    runtimes = {"external": {"path": tool("runc")}}
    config.write_text(json.dumps({"authorization-rules": RULES, "live-restore": True, "runtimes": runtimes}))
    with running_engine(f"--config-file={config}") as engine:
        yield engine


def create_volume(engine: Engine, trick: str, *options: str) -> str:
    return run_client(engine, engine.socket, f"{trick} POST /volumes/create", *options)


def test_the_log_has_the_container_and_not_the_hosts_user(engine: Engine) -> None:
    """Name and id of the container are recorded, and `why` names it."""
    volume = json.loads(create_volume(engine, "plain", "--name=trusted", "--user=1:0"))["Name"]
    container_id = engine.json("/containers/trusted/json")["Id"]
    engine.cli("rm", "trusted")
    assert "the container trusted" in engine.replay("why", volume).stdout.lower()
    events = engine.replay("log", "--json", "--actor", f"container=trusted:{container_id[:12]}").stdout
    assert volume in events
    assert "user=" not in events


@pytest.mark.parametrize("option", ["--pid=host", "--user=1:0", "--runtime=external"])
def test_rules_for_users_and_the_exemption_of_root_do_not_apply(engine: Engine, option: str) -> None:
    assert DENIED in create_volume(engine, "plain", option)


def test_a_child_cgroup_named_after_another_container_does_not_grant_its_rights(engine: Engine) -> None:
    victim = engine.out("run", "-d", "--network=none", "--name=trusted", "busybox", "sleep", "1000")
    options = ("--name=mallory", "--security-opt=writable-cgroups=true", "-e", f"VICTIM={victim}")
    assert DENIED in create_volume(engine, "child_cgroup", *options)
    assert "The container mallory was denied volume.create" in " ".join(engine.replay("why").stdout.split())


def test_nested_namespaces_do_not_hide_a_clients_container(engine: Engine) -> None:
    unconfined = ("--security-opt=seccomp=unconfined", "--security-opt=apparmor=unconfined")
    assert DENIED in create_volume(engine, "nested_namespaces", *unconfined)
    assert "Mountpoint" in create_volume(engine, "nested_namespaces", "--name=trusted", *unconfined)


@pytest.mark.parametrize("trick", ["exited", "zombie"])
def test_a_connection_whose_process_has_ended_is_denied(engine: Engine, trick: str) -> None:
    assert f"{UNIDENTIFIED}: its process has ended" in create_volume(engine, trick, "--name=trusted")
    assert "root (unidentified process) was denied" in " ".join(engine.replay("why").stdout.split())


def test_a_process_without_its_first_thread_is_not_taken_for_the_host(engine: Engine) -> None:
    assert "authorization denied" in create_volume(engine, "first_thread_exited", "--pid=host")


def test_the_root_of_a_container_does_not_use_up_the_connections_of_the_hosts_root(engine: Engine) -> None:
    count = API_LIMITS.client_idle_connections + 10
    options = ("-d", "-e", f"CONNECTIONS={count}", f"--ulimit=nofile={count + 100}")
    with contextlib.closing(UnixConnection(str(engine.socket))) as administrator:
        administrator.connect()
        hostile = run_client(engine, engine.socket, "flood GET /_ping", *options)
        engine.wait_for(lambda: "flooded" in engine.out("logs", hostile), 60)
        administrator.request("DELETE", f"/containers/{hostile}?force=1")
        assert administrator.getresponse().status == 204


def test_an_exec_is_named_after_a_restart_and_a_rename(engine: Engine) -> None:
    mounts = ("-v", f"{engine.root}:/engine", *docker_cli_options())
    engine.cli("run", "-d", "--network=none", "--name=plain", *mounts, "busybox", "sleep", "1000")
    engine.kill()
    engine.start()
    create = ("docker", "-H", f"unix:///engine/{engine.socket.name}", "volume", "create")
    assert DENIED in engine.cli("exec", "plain", *create, check=False).stderr
    engine.cli("rename", "plain", "trusted-now")
    engine.cli("exec", "trusted-now", *create)


def test_root_on_the_host_is_exempt_also_with_mounts_of_its_own(engine: Engine) -> None:
    with open("/proc/self/cgroup") as cgroups:
        paths = [line for line in cgroups if line.startswith("0::") or not line.endswith(":/\n")]
    if len(paths) == 1 and Path("/sys/fs/cgroup/memory").exists():
        pytest.skip("with cgroup v1, such a process is unidentified if it is in no cgroup")
    subprocess.run(["unshare", "--mount", tool("docker"), "volume", "create"], env=engine.environment, check=True)


def test_a_container_changes_egress_lists_only_with_permission_and_never_its_own(engine: Engine) -> None:
    """The rights to update and to kill containers include neither egress lists nor execs."""

    def ask(client: str, request: str) -> str:
        return run_client(engine, engine.socket, f"plain {request}", "--rm", f"--name={client}", *listed)

    listed = ("--security-opt=egress=none",)
    engine.cli("run", "-d", "--name=other", *listed, "busybox", "sleep", "1000")
    widen = "PUT /containers/{}/egress?list=example.com:80"
    assert "no rule allows container.set-egress" in ask("job", widen.format("job"))
    assert "no rule allows exec.kill" in ask("job2", f"POST /exec/{engine.create_exec('other', 'true')}/kill")
    assert "cannot change its own egress list" in ask("harness1", widen.format("harness1"))
    sharing = ("--rm", "--name=harness2", "--network=container:other")
    assert "its own egress list" in run_client(engine, engine.socket, f"plain {widen.format('other')}", *sharing)
    ask("harness", widen.format("other"))
    engine.request("POST", "/containers/other/update", {"SecurityOpt": ["egress=example.org:80"], "CpuShares": 512})
    assert engine.json("/containers/other/egress") == {"Entries": ["example.com:80"]}


@pytest.mark.parametrize("request_line", ["PUT /containers/job/egress?list=example.com:80", "GET /imports/status"])
def test_without_rules_a_container_that_hides_is_not_taken_for_the_host(request_line: str) -> None:
    with running_engine() as engine:
        answer = run_client(engine, engine.socket, f"exited {request_line}", "--name=job", "--security-opt=egress=none")
        assert UNIDENTIFIED in answer
        assert engine.json("/containers/job/egress") == {"Entries": ["none"]}
