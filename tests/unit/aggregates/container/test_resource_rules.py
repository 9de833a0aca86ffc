"""Limits that the host does not support are dropped, and the client gets moby's warning."""

from typing import Any

import pytest

from engine.aggregates.container.resource_rules import ALL_LIMITS, ResourceFacts, admitted
from engine.aggregates.values.container.config import Resources, ThrottleDevice, WeightDevice
from engine.aggregates.values.container.cpusets import numbers, ranges

MIB = 1 << 20
DEVICE = (ThrottleDevice(path="/dev/a", rate=1),)


def lacking(*limits: str) -> ResourceFacts:
    return ResourceFacts(cpus=frozenset({0, 1}), limits=ALL_LIMITS - set(limits))


@pytest.mark.parametrize(
    ("lack", "fields", "remaining", "begin"),
    [
        ("memory", {"memory": 8 * MIB}, {"memory_swap": -1}, "Your kernel does not support memory limit capabilities"),
        (
            "swap",
            {"memory": 8 * MIB, "memory_swap": 16 * MIB},
            {"memory": 8 * MIB, "memory_swap": -1},
            "Your kernel does not support swap limit capabilities",
        ),
        ("swappiness", {"memory_swappiness": 3}, {}, "Your kernel does not support memory swappiness capabilities"),
        ("reservation", {"memory_reservation": 8 * MIB}, {}, "Your kernel does not support memory soft limit"),
        (
            "oom-kill-disable",
            {"memory": 8 * MIB, "memory_swap": -1, "oom_kill_disable": True},
            {"memory": 8 * MIB, "memory_swap": -1},
            "Your kernel does not support OomKillDisable.",
        ),
        ("pids", {"pids_limit": 9}, {}, "Your kernel does not support PIDs limit capabilities"),
        ("shares", {"cpu_shares": 9}, {}, "Your kernel does not support CPU shares"),
        ("cfs", {"cpu_quota": 9000, "cpu_period": 9000}, {}, "Your kernel does not support CPU CFS scheduler."),
        ("cpuset", {"cpuset_cpus": "0", "cpuset_mems": "0"}, {}, "Your kernel does not support cpuset"),
        ("blkio-weight", {"blkio_weight": 10}, {}, "Your kernel does not support Block I/O weight or"),
        (
            "blkio-weight-device",
            {"blkio_weight_device": (WeightDevice(path="/dev/a", weight=10),)},
            {"blkio_weight_device": ()},
            "Your kernel does not support Block I/O weight_device",
        ),
        *(
            (f"blkio-{way}-{what}", {f"blkio_device_{way}_{what}": DEVICE}, {f"blkio_device_{way}_{what}": ()}, message)
            for way, what, message in (
                ("read", "bps", "Your kernel does not support BPS Block I/O read limit"),
                ("write", "bps", "Your kernel does not support BPS Block I/O write limit"),
                ("read", "iops", "Your kernel does not support IOPS Block read limit"),
                ("write", "iops", "Your kernel does not support IOPS Block write limit"),
            )
        ),
    ],
)
def test_limits_that_the_host_does_not_support_are_dropped_with_a_warning(
    lack: str, fields: dict[str, Any], remaining: dict[str, Any], begin: str
) -> None:
    resources, warnings = admitted(Resources(**fields), lacking(lack))
    assert resources == Resources(**remaining)
    assert len(warnings) == 1
    assert warnings[0].startswith(begin)
    assert warnings[0].endswith(".")
    assert admitted(Resources(**fields), lacking()) == (Resources(**fields), ())


def test_limits_with_neutral_values_are_dropped_without_a_warning() -> None:
    requested = Resources(oom_kill_disable=False, pids_limit=0, memory_swappiness=-1)
    assert admitted(requested, lacking(*ALL_LIMITS)) == (Resources(), ())


def test_disabling_the_oom_killer_without_a_memory_limit_gives_a_warning() -> None:
    resources, warnings = admitted(Resources(oom_kill_disable=True), lacking())
    assert resources.oom_kill_disable
    assert "this can result in the system running out of resources" in warnings[0]


def test_an_update_may_name_swap_alone() -> None:
    assert admitted(Resources(memory_swap=8 * MIB), lacking(), update=True) == (Resources(memory_swap=8 * MIB), ())


@pytest.mark.parametrize(("numbers", "text"), [((0, 1, 2), "0-2"), ((3, 1), "1,3"), ((4,), "4"), ((), "")])
def test_available_numbers_are_printed_as_ranges(numbers: tuple[int, ...], text: str) -> None:
    assert ranges(numbers) == text


def test_a_cpu_list_contains_only_the_cpus_that_it_names() -> None:
    assert numbers("1,4-6") == {1, 4, 5, 6}
