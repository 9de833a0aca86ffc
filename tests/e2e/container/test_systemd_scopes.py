"""On a host with cgroup v2 and systemd, a container's group is a scope with the same limits."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.sampling import only_in_trial
from tests.support.engine import Engine, running_engine

GROUPS = Path("/sys/fs/cgroup")
pytestmark = [
    pytest.mark.root,
    pytest.mark.guest,
    pytest.mark.skipif(
        not (Path("/run/systemd/system").is_dir() and (GROUPS / "cgroup.controllers").exists()),
        reason="needs a host of cgroup v2 that systemd runs",
    ),
]
MIB = 1 << 20


@pytest.fixture(scope="module")
def module_engine() -> Iterator[Engine]:
    with running_engine() as engine:
        yield engine


def systemctl(*arguments: str) -> str:
    return subprocess.run(["systemctl", *arguments], check=True, capture_output=True, text=True).stdout.strip()


def shown(unit: str, *names: str) -> list[str]:
    """Return properties of a unit, in the given order."""
    properties = dict(line.split("=", 1) for line in systemctl("show", unit, "-p", ",".join(names)).splitlines())
    return [properties[name] for name in names]


def scope_of(container_id: str) -> str:
    return f"docker-{container_id}.scope"


def test_limits_apply_to_the_cgroup_and_the_unit_and_survive_a_reload(engine: Engine) -> None:
    """`systemctl daemon-reload` writes the unit's values, which are the same."""
    assert engine.json("/info")["CgroupDriver"] == "systemd"
    container_id = engine.out(
        "run", "-d", "--name", "held", "-m", "64m", "--memory-reservation", "32m", "--cpus", "0.5", "-c", "512",
        "--pids-limit", "50", "--cpuset-cpus", "0", "busybox", "sleep", "1000",
    )  # fmt: skip
    unit, group = scope_of(container_id), GROUPS / "system.slice" / scope_of(container_id)
    pid = str(engine.json("/containers/held/json")["State"]["Pid"])
    assert (group / "cgroup.procs").read_text().split() == [pid], "the placeholder has gone"
    assert shown(unit, "MemoryMax", "MemoryLow", "TasksMax", "CPUQuotaPerSecUSec", "Slice", "Delegate") == [
        str(64 * MIB), str(32 * MIB), "50", "500ms", "system.slice", "yes",
    ]  # fmt: skip

    def limits() -> list[str]:
        files = "memory.max memory.low pids.max cpu.max cpu.weight cpuset.cpus".split()
        return [(group / file).read_text().strip() for file in files]

    before = limits()
    assert before == [str(64 * MIB), str(32 * MIB), "50", "50000 100000", "59", "0"]
    systemctl("daemon-reload")
    assert limits() == before
    engine.cli("update", "-m", "128m", "--memory-swap", "256m", "--pids-limit", "60", "--cpus", "0.25", "held")
    after = limits()
    assert after[:4] == [str(128 * MIB), str(32 * MIB), "60", "25000 100000"]
    assert shown(unit, "MemoryMax", "TasksMax") == [str(128 * MIB), "60"]
    systemctl("daemon-reload")
    assert limits() == after
    assert engine.out("exec", "held", "cat", "/proc/self/cgroup") == "0::/"


def test_a_container_has_systemds_default_limit_on_processes(engine: Engine) -> None:
    default = systemctl("show", "--value", "-p", "DefaultTasksMax")
    assert engine.out("run", "--rm", "busybox", "cat", "/sys/fs/cgroup/pids.max") == default.replace("infinity", "max")


def test_a_reservation_of_minus_one_reserves_nothing(engine: Engine) -> None:
    body = {"Image": "busybox", "Cmd": ["sleep", "1000"], "HostConfig": {"MemoryReservation": -1}}
    container_id = engine.post("/containers/create", body)["Id"]
    engine.cli("start", container_id)
    low = GROUPS / "system.slice" / scope_of(container_id) / "memory.low"
    for reservation in (32 * MIB, -1):
        engine.post(f"/containers/{container_id}/update", {"MemoryReservation": reservation})
        assert int(low.read_text()) == max(reservation, 0)


@only_in_trial("guest")
def test_an_update_of_the_block_weight_reaches_bfq(engine: Engine) -> None:
    """The scheduler's module is loaded after the engine has started."""
    subprocess.run(["modprobe", "bfq"], check=True)
    container_id = engine.out("run", "-d", "--blkio-weight", "300", "busybox", "sleep", "1000")
    weight = GROUPS / "system.slice" / scope_of(container_id) / "io.bfq.weight"
    assert weight.read_text() == "default 300\n"
    engine.cli("update", "--blkio-weight", "700", container_id)
    assert weight.read_text() == "default 700\n"
    systemctl("daemon-reload")
    assert weight.read_text() == "default 700\n"


@only_in_trial("guest")
def test_the_hosts_cgroup_namespace_leaves_the_options_of_its_mount_alone(engine: Engine) -> None:
    """They belong to the one file system of cgroup v2, so a failure would change the whole machine."""

    def options() -> str:
        return subprocess.check_output(["findmnt", "--noheadings", "--output=FS-OPTIONS", GROUPS], text=True)

    before = options()
    assert "nsdelegate" in before
    script = "ls -d /sys/fs/cgroup/system.slice; mkdir /sys/fs/cgroup/mine 2>&1 | grep -o Read-only"
    seen = engine.out("run", "--rm", "--cgroupns=host", "busybox", "sh", "-c", script)
    assert seen.split() == ["/sys/fs/cgroup/system.slice", "Read-only"]
    assert options() == before


def test_devices_are_denied_before_and_after_a_reload(engine: Engine) -> None:
    """Systemd's device policy and the group's own program agree."""
    engine.cli("run", "-d", "--name", "held", "--cap-add", "MKNOD", "busybox", "sleep", "1000")
    engine.cli("exec", "held", "mknod", "/kmsg", "c", "1", "11")

    def refused() -> bool:
        return "Operation not permitted" in engine.cli("exec", "held", "head", "-c", "1", "/kmsg", check=False).stderr

    assert refused()
    assert engine.out("exec", "held", "head", "-c", "1", "/dev/zero") == "\0"
    systemctl("daemon-reload")
    assert refused()
    assert engine.out("exec", "held", "head", "-c", "1", "/dev/zero") == "\0"


def test_a_scope_is_removed_at_the_exit_and_created_again_at_the_next_start(engine: Engine) -> None:
    """Stopped, restarted, removed: no unit is left, not even a failed one."""
    container_id = engine.out("run", "-d", "--name", "again", "-m", "16m", "busybox", "sleep", "1000")
    unit = scope_of(container_id)
    engine.cli("restart", "-t", "0", "again")
    assert shown(unit, "ActiveState") == ["active"]
    engine.cli("kill", "again")
    engine.wait_for(lambda: shown(unit, "LoadState") == ["not-found"])
    engine.cli("start", "again")
    assert shown(unit, "ActiveState") == ["active"]
    engine.cli("rm", "-f", "again")
    engine.wait_for(lambda: shown(unit, "LoadState") == ["not-found"])
    assert not (GROUPS / "system.slice" / unit).exists()


def test_the_holder_of_a_scope_is_not_a_process_of_the_container(engine: Engine) -> None:
    """It is not listed or counted, and leaves when the number of processes is limited."""
    container_id = engine.out("run", "-d", "--name", "held", "busybox", "sleep", "1000")
    holders = GROUPS / "system.slice" / scope_of(container_id) / "ishmael-holder/cgroup.procs"
    assert holders.read_text()
    assert len(engine.json("/containers/held/top")["Processes"]) == 1
    assert engine.json("/containers/held/stats?stream=0&one-shot=1")["pids_stats"]["current"] == 1
    engine.cli("update", "--pids-limit", "5", "held")
    engine.wait_for(lambda: not holders.read_text())
    assert "holder" not in engine.out("run", "--rm", "--pids-limit", "5", "busybox", "ls", "/sys/fs/cgroup")


def test_a_container_can_manage_the_cgroups_of_its_scope(engine: Engine) -> None:
    """These are the steps of Docker in Docker. A process that moves in with the holder is still listed."""
    script = (
        "cd /sys/fs/cgroup; echo $$ > ishmael-holder/cgroup.procs; echo +memory +pids > cgroup.subtree_control; "
        "echo ready; exec sleep 1000"
    )
    engine.cli("run", "-d", "--name", "nested", "--privileged", "busybox", "sh", "-ec", script)
    engine.wait_for(lambda: "ready" in engine.out("logs", "nested"))
    assert len(engine.json("/containers/nested/top")["Processes"]) == 1


def test_a_start_that_fails_leaves_no_scope(engine: Engine) -> None:
    failed = engine.cli("run", "--name", "no", "busybox", "/nosuch", check=False)
    assert failed.returncode == 127
    unit = scope_of(engine.json("/containers/no/json")["Id"])
    engine.wait_for(lambda: shown(unit, "LoadState") == ["not-found"])


def test_short_lived_containers_leave_no_systemd_unit(engine: Engine) -> None:
    """Many containers end shortly after their start. If systemd noticed a group too late, its unit would stay."""
    names = [f"short-{number}" for number in range(12)]
    for name in names:
        engine.cli("create", "--name", name, "busybox", "true" if name[-1] in "02468" else "/nosuch")
    for _ in range(2):  # the second start would be refused if the unit of the first one still existed
        engine.cli("start", *names, check=False)
        engine.cli("wait", *names)
    units = [scope_of(engine.json(f"/containers/{name}/json")["Id"]) for name in names]
    engine.wait_for(lambda: all(shown(unit, "LoadState") == ["not-found"] for unit in units))


def test_the_cgroup_parent_is_a_systemd_slice(engine: Engine) -> None:
    """The scope is in that slice; other values are refused with Docker's message."""
    container_id = engine.out(
        "run", "-d", "--name", "inner", "--cgroup-parent", "tests-docker.slice", "busybox", "sleep", "1000"
    )
    assert (GROUPS / "tests.slice/tests-docker.slice" / scope_of(container_id)).is_dir()
    assert shown(scope_of(container_id), "Slice") == ["tests-docker.slice"]
    refused = engine.cli("create", "--cgroup-parent", "/docker", "busybox", check=False)
    assert 'cgroup-parent for systemd cgroup should be a valid slice named as "xxx.slice"' in refused.stderr


def test_containers_are_adopted_with_their_scopes(engine: Engine) -> None:
    """After a restart, the engine can freeze, limit and remove containers of the previous one."""
    container_id = engine.out("run", "-d", "--name", "kept", "-m", "64m", "busybox", "sleep", "1000")
    engine.restart()
    engine.cli("pause", "kept")
    engine.cli("unpause", "kept")
    engine.cli("update", "--pids-limit", "9", "kept")
    assert shown(scope_of(container_id), "TasksMax") == ["9"]
    stats = "/containers/kept/stats?stream=0&one-shot=1"
    engine.wait_for(lambda: engine.json(stats)["pids_stats"] == {"current": 1, "limit": 9})
    engine.cli("rm", "-f", "kept")
    engine.wait_for(lambda: shown(scope_of(container_id), "LoadState") == ["not-found"])
