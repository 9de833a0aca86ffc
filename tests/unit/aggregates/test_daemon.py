"""The engine's own events: how a start explains the end of the previous engine."""

from engine.aggregates.system import daemon as d
from tests.support.memory import Story

ENGINE = "e"
SECOND = 10**9


def started(boot: str = "one", version: str = "1") -> d.ReportDaemonStarted:
    return d.ReportDaemonStarted(engine_id=ENGINE, at=1, version=version, boot_id=boot, seen_at=5)


def test_a_first_start_says_nothing_about_another_engine() -> None:
    state = Story(d.DECIDER, ENGINE).when(started()).then(d.DaemonStarted(at=1, version="1", boot_id="one", seen_at=5))
    assert state.runs


def test_a_start_after_a_crash_a_boot_or_an_upgrade_says_so() -> None:
    stopped = d.ReportDaemonStopped(engine_id=ENGINE, at=2)
    crashed = d.DaemonStarted(at=1, version="1", boot_id="one", seen_at=5, crashed=True)
    Story(d.DECIDER, ENGINE).when(started(), started()).then(crashed)
    power_cut = d.DaemonStarted(at=1, version="1", boot_id="two", seen_at=5, crashed=True, rebooted=True)
    Story(d.DECIDER, ENGINE).when(started(), started("two")).then(power_cut)
    upgraded = d.DaemonStarted(at=1, version="2", boot_id="one", seen_at=5, upgraded_from="1")
    Story(d.DECIDER, ENGINE).when(started(), stopped, started(version="2")).then(upgraded)


def test_the_loss_of_a_supervisor_is_one_event_for_all_of_its_containers() -> None:
    def lost(at: int) -> d.ReportSupervisorLost:
        return d.ReportSupervisorLost(engine_id=ENGINE, at=at * SECOND)

    Story(d.DECIDER, ENGINE).when(lost(100)).then(d.SupervisorLost(at=100 * SECOND))
    Story(d.DECIDER, ENGINE).when(lost(100), lost(101)).then()
    Story(d.DECIDER, ENGINE).when(lost(100), lost(200)).then(d.SupervisorLost(at=200 * SECOND))
