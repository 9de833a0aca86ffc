"""The counters of a cgroup, from files as both versions of cgroups have them."""

from pathlib import Path

from engine.drivers.linux.host.cgroups import Hierarchy, HostFacts
from engine.drivers.linux.runtime.cgroup_plan import group_plan
from engine.drivers.linux.supervisor.usage import of_cgroup


def counters(root: Path, facts: HostFacts, files: dict[str, str]) -> dict[str, int]:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return of_cgroup(group_plan(facts, "/web", {}))


def test_cgroup_v2_reports_only_the_counters_of_its_controllers(tmp_path: Path) -> None:
    facts = HostFacts(version=2, unified=str(tmp_path))
    assert counters(tmp_path, facts, {}) == {}
    assert counters(tmp_path, facts, {"web/cpu.stat": "usage_usec 7\nuser_usec 5\n"}) == {"cpu_ns": 7000}
    files = {
        "web/cpu.stat": "usage_usec 7\nnr_periods 9\nnr_throttled 2\nthrottled_usec 3\n",
        "web/memory.peak": "8192\n",
        "web/memory.stat": "file 900\nshmem 600\ninactive_file 100\nactive_file 200\n",
        "web/io.stat": "4000:0 rbytes=10 wbytes=0 rios=1 wios=0\n4000:16 \n4000:32 rbytes=5 wbytes=0 rios=1 wios=0\n",
    }
    assert counters(tmp_path, facts, files) == {
        "memory_peak_bytes": 8192,
        "memory_cache_bytes": 300,
        "cpu_ns": 7000,
        "throttled_ns": 3000,
        "throttled_periods": 2,
        "disk_read_bytes": 15,
        "disk_written_bytes": 0,
    }


def test_cgroup_v1_does_not_report_zero_bytes_written(tmp_path: Path) -> None:
    hierarchies = tuple(
        Hierarchy(name=name, mountpoint=f"{tmp_path}/{name}", options=name, controllers=tuple(name.split(",")))
        for name in ("cpu,cpuacct", "blkio")
    )
    files = {
        "cpu,cpuacct/web/cpuacct.usage": "7000\n",
        "cpu,cpuacct/web/cpu.stat": "nr_periods 0\nnr_throttled 0\nthrottled_time 0\n",
        "blkio/web/blkio.throttle.io_service_bytes_recursive": "8:0 Read 10\n8:0 Write 0\n8:0 Total 10\nTotal 10\n",
    }
    assert counters(tmp_path, HostFacts(version=1, hierarchies=hierarchies), files) == {
        "cpu_ns": 7000,
        "throttled_ns": 0,
        "throttled_periods": 0,
        "disk_read_bytes": 10,
    }
