"""A run for all projects tells each notice once, and a night without news records nothing."""

from engine.aggregates.catalog import TIMER
from engine.aggregates.timer import Notice, ReportTimerRun


def test_a_notice_is_told_when_it_appears_and_again_only_after_it_has_ended() -> None:
    skipped, updated = (Notice(key="skipped wiki", text="wiki was skipped."),), ("shop was updated.",)
    nights = [((), skipped), ((), skipped), (updated, skipped), ((), ()), ((), ()), ((), skipped)]
    state = TIMER.initial("upgrade")
    told = []
    for results, notices in nights:
        events = TIMER.decide(state, ReportTimerRun(timer="upgrade", results=results, notices=notices))
        told.append([event.lines[1:] for event in events])
        for event in events:
            state = TIMER.evolve(state, event)
    assert told == [[("wiki was skipped.",)], [], [updated], [()], [], [("wiki was skipped.",)]]
