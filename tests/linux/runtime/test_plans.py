"""Pure conversions: limits to writes, device rules to programs, options to flags."""

from engine.drivers.linux.host.cgroups import Hierarchy, HostFacts
from engine.drivers.linux.runtime import cgroup_plan
from engine.drivers.linux.runtime.device_program import DeviceRule, compile_rules
from engine.drivers.linux.runtime.mount_options import mount_entry
from engine.drivers.linux.supervisor import cgroups

V2 = HostFacts(version=2, unified="/cg", controllers=frozenset({"memory", "cpu", "pids", "io"}), memory_swap=True)
V1 = HostFacts(
    version=1,
    hierarchies=tuple(
        Hierarchy(name=name, mountpoint=f"/cg/{name}", options=name, controllers=tuple(name.split(",")))
        for name in ("cpu,cpuacct", "memory", "pids", "devices", "cpuset")
    ),
    memory_swap=True,
)
RESOURCES = {
    "memory": {"limit": 64 << 20, "swap": 128 << 20, "reservation": 32 << 20},
    "cpu": {"shares": 1024, "quota": 50000, "period": 100000, "cpus": "0"},
    "pids": {"limit": -1},
}


def test_limits_on_v2() -> None:
    assert dict(cgroup_plan.limit_writes(V2, "/docker/x", RESOURCES)) == {
        "/cg/docker/x/memory.max": b"67108864",
        "/cg/docker/x/memory.low": b"33554432",
        "/cg/docker/x/memory.swap.max": b"67108864",
        "/cg/docker/x/cpu.weight": b"100",
        "/cg/docker/x/cpu.max": b"50000 100000",
        "/cg/docker/x/cpuset.cpus": b"0",
        "/cg/docker/x/pids.max": b"max",
    }


def test_a_delegated_cgroup_is_below_the_limits_and_the_device_program() -> None:
    group = cgroup_plan.delegated(cgroup_plan.group_plan(V2, "/docker/x", RESOURCES), (70000, 70000))
    assert (group["into"], cgroups.unified_directory(group)) == ("/cg/docker/x/delegated", "/cg/docker/x")
    assert {path.rpartition("/")[0] for path, _ in group["writes"]} == {"/cg/docker/x"}


def test_limits_on_v1() -> None:
    writes = dict(cgroup_plan.limit_writes(V1, "/docker/x", RESOURCES))
    assert writes["/cg/memory/docker/x/memory.memsw.limit_in_bytes"] == b"134217728"
    assert writes["/cg/cpu,cpuacct/docker/x/cpu.cfs_quota_us"] == b"50000"
    assert writes["/cg/pids/docker/x/pids.max"] == b"max"


def test_a_group_plan_names_every_hierarchy_and_denies_devices_first() -> None:
    group = cgroup_plan.group_plan(V1, "/docker/x", {"devices": [{"allow": False, "access": "rwm"}]})
    assert [tree["controller"] for tree in group["trees"]] == ["cpu,cpuacct", "memory", "pids", "devices", "cpuset"]
    assert group["writes"][0] == ("/cg/devices/docker/x/devices.deny", b"a")
    assert group["into"] == ""
    assert cgroup_plan.group_plan(V2, "/docker/x", {})["into"] == "/cg/docker/x"


def test_a_wildcard_device_rule_replaces_the_rules_before_it() -> None:
    everything = compile_rules([DeviceRule(allow=False), DeviceRule(allow=True)])
    assert len(everything) == 8 * 8
    assert len(compile_rules([DeviceRule(allow=False), DeviceRule(allow=True, type="c", major=1, minor=3)])) == 8 * 13


def test_mount_options_are_split_into_flags_attributes_and_data() -> None:
    entry = mount_entry(
        {"destination": "/t", "type": "tmpfs", "source": "tmpfs", "options": ["nosuid", "size=1m", "ro"]}
    )
    assert (entry["flags"], entry["data"]) == (3, "size=1m")
    bind = mount_entry({"destination": "/b", "type": "bind", "source": "/s", "options": ["rbind", "rro", "rslave"]})
    assert (bind["attributes"], bind["attributes_recursive"], bind["recursive"]) == (1, True, True)
    assert bind["propagation"] == [1 << 19 | 16384]
