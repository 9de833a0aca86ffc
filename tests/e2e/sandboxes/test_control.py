"""The control of a running sandbox: a new egress list, the end of an exec, and the limit on its files."""

import socket

import pytest

from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.commands.containers import FAMILY, sleepers
from tests.support.engine import Engine
from tests.support.network.internet import CDN, EVIL, GOOD, Internet, socket_of
from tests.support.security.egress import Box, is_cut
from tests.support.security.sandboxes import AS_AN_ENGINE, PIDS, SANDBOX, add_inner_network, inside, start

pytestmark = [pytest.mark.root, pytest.mark.core]


def connection_from(pid: int, address: str) -> socket.socket:
    connection = socket_of(pid, socket.AF_INET, socket.SOCK_STREAM)
    connection.connect((address, 80))
    return connection


@pytest.mark.slow
def test_an_updated_egress_list_also_applies_to_nested_networks(engine: Engine, internet: Internet) -> None:
    """Forbidden connections are cut, allowed ones continue, and names follow the list."""
    install_cli_plugins(engine)
    box = Box(engine, "box", f"example.com:80,*.example.net:80,{EVIL}:80", "bridge", *SANDBOX)
    enter_inner = f"nsenter -t {add_inner_network(engine, box, 'box')} -n"
    processes = engine.json("/containers/box/top")["Processes"]
    (inner_pid,) = (int(row[1]) for row in processes if row[-1].endswith("sleep 1000"))

    def answers(name: str) -> list[str]:
        fetch = f"wget -qO- http://{name}/ 2>&1 | grep -o 'hello\\|bad'"
        return inside(engine, "box", f"{fetch}; {enter_inner} {fetch}")

    assert answers("example.com") == answers("www.example.net") == ["hello", "hello"]
    assert answers("example.org") == ["bad", "bad"]
    forbidden = [connection_from(pid, address) for pid in (box.pid, inner_pid) for address in (GOOD, EVIL)]
    allowed = [connection_from(pid, CDN) for pid in (box.pid, inner_pid)]
    engine.cli("egress", "set", "box", "*.example.net:80")
    with internet.tap() as frames:
        assert [is_cut(connection, b"stolen") for connection in forbidden] == [True] * 4
        assert [is_cut(connection, b"fine") for connection in allowed] == [False] * 2
    assert b"stolen" not in frames
    assert answers("example.com") == ["bad", "bad"]
    engine.cli("egress", "set", "box", "example.org:80")
    assert (answers("example.org"), answers("www.example.net")) == (["hello", "hello"], ["bad", "bad"])


def test_an_exec_is_killed_with_children_in_other_namespaces_and_cgroups(engine: Engine) -> None:
    """The sandbox and its other execs continue."""
    start(engine, "job")
    inside(engine, "job", f"{AS_AN_ENGINE} mkdir {PIDS}/inner")
    nested = f"echo $$ > {PIDS}/inner/cgroup.procs; unshare -Urmpnf sh -c 'setsid sleep 106 & wait' & {FAMILY}"
    victim, other = engine.create_exec("job", "sh", "-ec", nested), engine.create_exec("job", "sleep", "200")
    for exec_id in (victim, other):
        engine.post(f"/exec/{exec_id}/start", {"Detach": True})
    engine.wait_for(lambda: sleepers(engine, "job") == ["1000", "101", "102", "103", "104", "105", "106", "200"])
    engine.post(f"/exec/{victim}/kill")
    assert engine.json(f"/exec/{victim}/json")["ExitCode"] == 137
    engine.wait_for(lambda: sleepers(engine, "job") == ["1000", "200"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "script",
    [
        pytest.param("{write} > /big", id="layer"),
        pytest.param("{write} > /data/big", id="volume"),
        pytest.param("exec 3> /data/big; mount -t tmpfs none /data; {write} >&3", id="covered volume"),
        pytest.param(
            "cd /data; mkdir lower upper work root; "
            "mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work,userxattr overlay root; {write} > root/big",
            id="inner layer",
        ),
    ],
)
def test_a_sandbox_that_exceeds_its_size_is_stopped_without_disturbing_others(engine: Engine, script: str) -> None:
    """Also if it has hidden the files from itself, or writes them through an overlay as an engine does."""
    install_cli_plugins(engine)
    limited = ("--storage-opt=size=8M", "-v", "/data", "--restart=always")
    other_pid = start(engine, "other", *limited)
    inside(engine, "other", "head -c 2000000 /dev/zero | tee /small > /data/small")
    start(engine, "job", *limited)
    flood = script.format(write="head -c 10000000 /dev/zero")
    done = engine.cli("exec", "job", "sh", "-ec", flood, check=False)
    assert done.returncode in (0, 137), done
    assert engine.out("wait", "job") == "137"
    explanation = " ".join(engine.out("why", "job").split())
    assert "The engine killed job" in explanation
    assert "--storage-opt size is 8 MiB" in explanation
    assert engine.json("/containers/job/json")["State"]["Status"] == "exited"
    assert inside(engine, "other", "cp /small /data/more; cmp /data/small /data/more; echo well") == ["well"]
    assert engine.json("/containers/other/json")["State"]["Pid"] == other_pid


@pytest.mark.parametrize("name", [r"a\377", r"a\034b"], ids=["not UTF-8", "a line break for Python"])
def test_the_name_of_an_interface_breaks_neither_statistics_nor_a_connect(engine: Engine, name: str) -> None:
    start(engine, "box")
    inside(engine, "box", f"ip link add $(printf '{name}') type bridge")
    assert "eth0" in engine.json("/containers/box/stats?stream=0&one-shot=1")["networks"]
    engine.cli("network", "create", "second")
    engine.cli("network", "connect", "second", "box")
    assert "eth1" in inside(engine, "box", "cd /sys/class/net; echo eth*")


@pytest.mark.slow
def test_an_interface_that_cannot_be_replaced_is_no_longer_reported_after_its_sandbox(engine: Engine) -> None:
    box = Box(engine, "box", "", "bridge", *SANDBOX)
    box.run("ip link set eth0 down")
    box.run("ip link set eth0 name former")
    box.run("ip link property add dev lo altname eth0")
    box.run("ip link delete former")
    engine.wait_for(lambda: b"veth" in engine.request("GET", "/health")[1], 60)
    engine.cli("rm", "-f", "box")
    engine.wait_for(lambda: b"veth" not in engine.request("GET", "/health")[1], 60)
