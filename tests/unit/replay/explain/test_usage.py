"""What `replay why` says about the resources of a run, and about a slow start."""

import pytest

from engine.aggregates.values.container.usage import Usage
from tests.support.models.incidents import CAROL, SECOND, Incident

MIB = 1 << 20


def facts(night: Incident) -> dict[str, str]:
    return dict(night.why().facts)


def runs_with_peaks(*peaks_mib: int | None, limit_mib: int = 512) -> Incident:
    night = Incident()
    night.create(memory=limit_mib * MIB)
    for peak in peaks_mib:
        night.start()
        night.wait(60)
        night.exit(1, usage=None if peak is None else Usage(memory_peak_bytes=peak * MIB + 4096))
    return night


@pytest.mark.parametrize(
    ("peaks_mib", "limit_mib", "expected"),
    [
        (
            (400, 310, 350, 390, 420, 460, 498),
            512,
            "used 498 of 512 MiB, and more in each of the last 5 runs (up from 310 MiB)",
        ),
        ((420, 460, 498), 512, "used 498 of 512 MiB"),
        ((495, 496, 497, 498), 512, "used 498 of 512 MiB"),
        ((100, None, 420, 460, 498), 512, "used 498 of 512 MiB"),
        ((12,), 2048, "used 12 MiB of 2 GiB"),
        ((1500,), 0, "used 1.5 GiB at most"),
    ],
)
def test_memory_is_compared_with_the_limit_and_earlier_runs(
    peaks_mib: tuple[int | None, ...], limit_mib: int, expected: str
) -> None:
    assert facts(runs_with_peaks(*peaks_mib, limit_mib=limit_mib))["memory"] == expected


def test_a_running_container_shows_the_run_before() -> None:
    night = runs_with_peaks(498)
    night.start()
    assert facts(night)["memory"] == "the run before used 498 of 512 MiB"


def test_cached_files_are_named_and_unknown_values_are_left_out() -> None:
    night = Incident()
    night.run(memory=512 * MIB)
    night.exit(0, usage=Usage(memory_peak_bytes=512 * MIB, memory_cache_bytes=480 * MIB, disk_read_bytes=900 * MIB))
    lines = facts(night)
    assert lines["memory"] == "used 512 of 512 MiB; 480 MiB were cached files at the end"
    assert lines["disk"] == "read 900 MiB"
    assert not {"CPU", "traffic", "slow start"} & lines.keys()


@pytest.mark.parametrize(
    ("throttled_s", "periods", "expected"),
    [
        (24, 500, "used 30 s, and was throttled for 40 % of its time"),
        (100, 300, "used 30 s, and was throttled for 50 % of its time"),  # on several CPUs at once
        (0, 0, "used 30 s"),
    ],
)
def test_throttling_is_a_share_of_the_run(throttled_s: int, periods: int, expected: str) -> None:
    night = Incident()
    night.run()
    night.exit(0, usage=Usage(cpu_ns=30 * SECOND, throttled_ns=throttled_s * SECOND, throttled_periods=periods))
    assert facts(night)["CPU"] == expected


def test_a_slow_start_names_its_phases_with_the_longest_first() -> None:
    night = Incident()
    night.pull("nginx:1", seconds=28)
    night.create(labels={"com.docker.compose.depends_on": "db:service_healthy:false"})
    night.wait(12)
    night.start(seconds=14.1, volume=8 * SECOND, network=6 * SECOND)
    night.wait(5)
    night.health()
    assert facts(night)["slow start"] == (
        "took 59 s: 28 s to pull its image, 12 s waiting for its dependencies, 8.0 s to prepare its volumes, "
        "6.0 s to set up its network, 5.0 s until its health check passed"
    )
    night.exit(0)
    night.start()
    assert "slow start" not in facts(night)


def test_the_time_between_two_commands_is_not_part_of_a_start() -> None:
    night = Incident()
    night.pull("nginx:1", CAROL, seconds=28)
    night.run("db")
    night.create(labels={"com.docker.compose.depends_on": "db:service_healthy:false"})
    night.wait(300)
    night.start(by=CAROL)
    assert "slow start" not in facts(night)
    assert "slow start" not in dict(night.why("db").facts)


def test_the_wait_of_a_restart_policy_for_a_dependency_is_a_phase() -> None:
    night = Incident()
    night.run(policy="always")
    night.exit(1)
    night.restarted_after("db", seconds=20)
    assert facts(night)["slow start"] == "took 20 s: 20 s waiting for its dependencies"
