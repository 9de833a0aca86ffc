"""Every command in every status, with Docker's messages for refusals."""

import pytest
from msgspec.structs import replace

from engine.aggregates.container import commands as c
from engine.aggregates.container import events as e
from engine.aggregates.container.decide import DECIDER, restarts_at_boot
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.decider import Command
from engine.aggregates.values.container.checkpoint import Checkpoint
from engine.aggregates.values.container.config import (
    ContainerConfig,
    HealthConfig,
    HostConfig,
    Resources,
    RestartPolicy,
)
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.lib.errors import Reason, Rejected
from tests.support.memory import Story, outcome
from tests.unit.aggregates.container.lives import (
    ALWAYS,
    ATTACHED,
    COMMIT,
    COMMIT_FAILED,
    COMMITTED,
    CONNECT,
    CONNECT_FAILED,
    CONNECTED,
    DISCONNECT,
    DISCONNECTED,
    HEALTH,
    HELD,
    ID,
    LIMITS,
    LIVES,
    MS,
    NEW,
    NOTE,
    NOW,
    OTHER,
    OVERDUE,
    PAUSE,
    RENAME,
    REPORT_FREEZE_FAILED,
    REPORT_PAUSED,
    REPORT_REMOVED,
    REPORT_UNPAUSED,
    REPORT_UPDATE_FAILED,
    REPORT_UPDATED,
    RESTART,
    SECOND,
    START,
    UNPAUSE,
    UPDATE,
    WISH,
    create,
    exited,
    failed,
    history,
    kill,
    live,
    remove,
    started,
    stop,
)

S = Status
CONFLICT, INVALID, FORBIDDEN = Reason.CONFLICT, Reason.INVALID, Reason.FORBIDDEN
NO, UNKNOWN, SAME = "no: conflict", "no: not found", "no: not modified"
COMMANDS: dict[str, Command] = {
    "create": create(),
    "start": START,
    "stop": stop(),
    "restart": RESTART,
    "kill": kill(),
    "hangup": kill(1),
    "pause": PAUSE,
    "unpause": UNPAUSE,
    "rename": RENAME,
    "update": UPDATE,
    "commit": COMMIT,
    "connect": CONNECT,
    "disconnect": DISCONNECT,
    "remove": remove(),
    "remove -f": remove(force=True),
}
# One line per status, one word per command; commands that are not listed are refused.
TABLE: dict[Status, dict[str, str]] = {
    S.ABSENT: dict.fromkeys(COMMANDS, UNKNOWN) | {"create": "created"},
    S.CREATED: {
        "start": "start_requested",
        "stop": SAME,
        "restart": "start_requested",
        "unpause": "no: system",
        "rename": "renamed",
        "update": "updated",
        "commit": "commit_requested",
        "connect": "connected",
        "disconnect": "disconnected",
        "remove": "remove_requested",
        "remove -f": "remove_requested",
    },
    S.STARTING: {
        "start": SAME,
        "stop": SAME,
        "unpause": "no: system",
        "rename": "renamed",
        "update": "updated",
    },
    S.RUNNING: {
        "start": SAME,
        "stop": "stop_requested",
        "restart": "stop_requested",
        "kill": "kill_requested",
        "hangup": "kill_requested",
        "pause": "pause_requested",
        "unpause": "no: system",
        "rename": "renamed",
        "commit": "commit_requested pause_requested",
        "update": "update_requested",
        "connect": "connect_requested",
        "disconnect": "disconnect_requested",
        "remove -f": "kill_requested remove_requested",
    },
    S.PAUSED: {
        "stop": "stop_requested unpause_requested",
        "restart": "stop_requested unpause_requested",
        "kill": "kill_requested unpause_requested",
        "hangup": "kill_requested unpause_requested",
        "unpause": "unpause_requested",
        "rename": "renamed",
        "commit": "commit_requested",
        "update": "update_requested",
        "connect": "connect_requested",
        "disconnect": "disconnect_requested",
        "remove -f": "kill_requested remove_requested",
    },
    S.RESTARTING: {
        "start": "start_requested",
        "stop": "stop_requested stopped",
        "restart": "start_requested",
        "kill": "kill_requested stopped",
        "unpause": "no: system",
        "rename": "renamed",
        "update": "updated",
        "commit": "commit_requested",
        "connect": "connected",
        "disconnect": "disconnected",
        "remove -f": "remove_requested",
    },
    S.REMOVING: {"stop": SAME, "unpause": "no: system"},
    S.REMOVED: dict.fromkeys(COMMANDS, UNKNOWN),
}
TABLE[S.STARTING_AGAIN] = TABLE[S.STARTING]
TABLE[S.EXITED] = TABLE[S.CREATED]
TABLE[S.PAUSING] = TABLE[S.RUNNING] | dict.fromkeys(("start", "pause", "remove -f"), NO)
TABLE[S.PAUSING]["commit"] = "commit_requested"
TABLE[S.UNPAUSING] = TABLE[S.PAUSING]

REPORTS: dict[str, Command] = {
    "started": started(2),
    "failed": failed(2),
    "paused": REPORT_PAUSED,
    "unpaused": REPORT_UNPAUSED,
    "freeze failed": REPORT_FREEZE_FAILED,
    "exited": exited(1),
    "health": HEALTH,
    "updated": REPORT_UPDATED,
    "update failed": REPORT_UPDATE_FAILED,
    "connected": CONNECTED,
    "connect failed": CONNECT_FAILED,
    "disconnected": DISCONNECTED,
    "removed": REPORT_REMOVED,
    "committed": COMMITTED,
    "commit failed": COMMIT_FAILED,
}
TOLD: dict[Status, dict[str, str]] = {
    S.STARTING_AGAIN: {"started": "started", "failed": "start_failed"},
    S.RUNNING: {"exited": "exited", "health": "health_reported"},
    S.PAUSING: {
        "exited": "exited",
        "health": "health_reported",
        "paused": "paused",
        "freeze failed": "freeze_failed",
    },
    S.PAUSED: {"exited": "exited", "health": "health_reported"},
    S.UNPAUSING: {
        "exited": "exited",
        "health": "health_reported",
        "unpaused": "unpaused",
        "freeze failed": "freeze_failed",
    },
    S.REMOVING: {"exited": "exited", "removed": "removed"},
}
"""The reports that are valid in each status. Every other report is outdated and has no effect."""


@pytest.mark.parametrize("status", Status, ids=lambda status: status.value)
def test_every_status_is_reachable(status: Status) -> None:
    assert live(*LIVES[status]).status is status


@pytest.mark.parametrize("name", COMMANDS)
@pytest.mark.parametrize("status", Status, ids=lambda status: status.value)
def test_a_request_is_accepted_or_refused_as_the_table_says(status: Status, name: str) -> None:
    assert outcome(DECIDER, live(*LIVES[status]), COMMANDS[name]) == TABLE[status].get(name, NO)


@pytest.mark.parametrize("name", REPORTS)
@pytest.mark.parametrize("status", [s for s in Status if s is not S.ABSENT], ids=lambda status: status.value)
def test_a_report_produces_events_once_and_is_ignored_when_stale(status: Status, name: str) -> None:
    state = live(*LIVES[status])
    assert outcome(DECIDER, state, REPORTS[name]) == TOLD.get(status, {}).get(name, "nothing")


def test_a_container_frozen_by_commits_is_thawed_when_the_last_one_ends() -> None:
    """The last outcome thaws the container, except after a pause by a user. If it is still being frozen, it is
    thawed afterwards."""
    running = live(*LIVES[S.RUNNING])
    second = replace(COMMIT, commit_id="c2")
    frozen = live(*LIVES[S.RUNNING], COMMIT, REPORT_PAUSED, second)
    assert outcome(DECIDER, frozen, COMMITTED) == "committed"
    last = live(*LIVES[S.RUNNING], COMMIT, REPORT_PAUSED, second, COMMITTED)
    assert outcome(DECIDER, last, replace(COMMIT_FAILED, commit_id="c2")) == "commit_failed unpause_requested"
    by_user = live(*LIVES[S.PAUSED], COMMIT)
    assert outcome(DECIDER, by_user, COMMITTED) == "committed"
    early = live(*LIVES[S.RUNNING], COMMIT, COMMIT_FAILED)
    assert outcome(DECIDER, early, REPORT_PAUSED) == "paused unpause_requested"
    assert not running.frozen_by_commit
    assert frozen.frozen_by_commit


def test_a_commit_does_not_end_a_pause_that_a_user_began_during_it() -> None:
    paused = live(*LIVES[S.RUNNING], COMMIT, REPORT_PAUSED, UNPAUSE, REPORT_UNPAUSED, PAUSE, REPORT_PAUSED)
    assert outcome(DECIDER, paused, COMMITTED) == "committed"


def test_a_stop_that_is_overdue_becomes_a_kill_once() -> None:
    """The kill is a separate event; an overdue restart still starts the container again."""
    assert outcome(DECIDER, live(*LIVES[S.RUNNING]), OVERDUE) == "nothing"
    assert outcome(DECIDER, live(*LIVES[S.RUNNING], stop()), OVERDUE) == "kill_requested"
    assert outcome(DECIDER, live(*LIVES[S.RUNNING], stop(), OVERDUE), OVERDUE) == "nothing"
    assert outcome(DECIDER, live(*LIVES[S.RUNNING], RESTART, OVERDUE), exited()) == "exited stopped restart_scheduled"
    assert outcome(DECIDER, live(*LIVES[S.RUNNING], RESTART, exited()), OVERDUE) == "nothing"


def test_a_note_changes_no_state_and_is_dropped_after_the_removal() -> None:
    running = live(*LIVES[S.RUNNING])
    assert outcome(DECIDER, running, NOTE) == "noted"
    assert live(*LIVES[S.RUNNING], NOTE) == running
    assert outcome(DECIDER, live(*LIVES[S.REMOVED]), NOTE) == "nothing"


def test_a_report_about_an_unknown_container_is_refused() -> None:
    Story(DECIDER, ID).when(REPORT_REMOVED).rejected(Reason.NOT_FOUND, f"No such container: {ID}")


@pytest.mark.parametrize(
    ("status", "command", "reason", "message"),
    [
        (S.CREATED, kill(), CONFLICT, f"container {ID} is not running"),
        (S.CREATED, PAUSE, CONFLICT, f"container {ID} is not running"),
        (S.CREATED, UNPAUSE, Reason.SYSTEM, f"Container {ID} is not paused"),
        (S.CREATED, create(), CONFLICT, f"container {ID} exists already"),
        (S.PAUSED, START, CONFLICT, "cannot start a paused container, try unpause instead"),
        (S.PAUSED, PAUSE, CONFLICT, f"container {ID} is already paused"),
        (S.RESTARTING, PAUSE, CONFLICT, f"Container {ID} is restarting, wait until the container is running"),
        (S.REMOVING, START, CONFLICT, "container is marked for removal and cannot be started"),
        (S.REMOVING, remove(), CONFLICT, f"removal of container {ID} is already in progress"),
        (
            S.REMOVING,
            UPDATE,
            CONFLICT,
            f'Cannot update container {ID}: container is marked for removal and cannot be "update"',
        ),
        (
            S.RUNNING,
            remove(),
            CONFLICT,
            'cannot remove container "web": container is running: stop the container before removing or force remove',
        ),
        (
            S.PAUSED,
            remove(),
            CONFLICT,
            'cannot remove container "web": container is paused and must be unpaused first',
        ),
        (
            S.CREATED,
            c.RenameContainer(container_id=ID, name="web"),
            INVALID,
            "Renaming a container with the same name as its current name",
        ),
        (
            S.RUNNING,
            c.ConnectContainer(container_id=ID, at=NOW, attachment=ATTACHED),
            FORBIDDEN,
            "endpoint with name web already exists in network front",
        ),
        (
            S.CREATED,
            c.DisconnectContainer(container_id=ID, at=NOW, network_id=OTHER),
            Reason.SYSTEM,
            f"container {ID} is not connected to the network {OTHER}",
        ),
        (S.REMOVED, START, Reason.NOT_FOUND, f"No such container: {ID}"),
    ],
)
def test_a_refusal_has_dockers_message(status: Status, command: Command, reason: Reason, message: str) -> None:
    Story(DECIDER, ID, *history(*LIVES[status])).when(command).rejected(reason, message)


# -- starts --------------------------------------------------------------------------------------------------------


def test_a_failed_first_start_returns_to_created_and_a_later_one_to_exited() -> None:
    assert live(create(), START, failed()).status is S.CREATED
    assert live(*LIVES[S.STARTING_AGAIN], failed(2)).status is S.EXITED


@pytest.mark.parametrize(("earlier", "failure", "shown"), [(0, 0, 128), (127, 0, 127), (127, 128, 128)])
def test_a_start_that_fails_before_the_runtime_keeps_an_exit_code(earlier: int, failure: int, shown: int) -> None:
    before = (START, failed(exit_code=earlier)) if earlier else ()
    state = live(create(), *before, START, failed(2 if earlier else 1, exit_code=failure))
    assert (state.exit_code, state.failure_code) == (shown, failure or 128)


def test_a_failed_start_shows_its_error_until_the_next_one_succeeds() -> None:
    state = live(create(), START, failed(exit_code=127))
    assert (state.error, state.exit_code, state.failed_run, state.settled_runs) == ("no such file", 127, 1, 1)
    state = live(create(), START, failed(), START, started(2))
    assert (state.error, state.exit_code, state.settled_runs) == ("", 0, 2)


def test_a_start_that_failed_without_a_reason_exits_with_128() -> None:
    assert live(create(), START, failed(exit_code=0)).exit_code == 128


@pytest.mark.parametrize("report", [started(1), failed(1), exited(1)])
def test_a_report_about_an_earlier_run_changes_nothing(report: Command) -> None:
    assert outcome(DECIDER, live(*LIVES[S.STARTING_AGAIN]), report) == "nothing"


@pytest.mark.parametrize(
    ("check", "status"),
    [
        (None, HealthStatus.NONE),
        (HealthConfig(test=("NONE",)), HealthStatus.NONE),
        (HealthConfig(retries=2), HealthStatus.NONE),
        (HealthConfig(test=("CMD", "true")), HealthStatus.STARTING),
    ],
)
def test_a_container_with_a_health_check_begins_with_health_starting(
    check: HealthConfig | None, status: HealthStatus
) -> None:
    command = replace(create(), config=ContainerConfig(cmd=("x",), healthcheck=check))
    assert live(command, START, started()).health.status is status


# -- ends ----------------------------------------------------------------------------------------------------------


def test_a_stop_is_reported_as_stopped_with_the_exit() -> None:
    story = Story(DECIDER, ID, *history(*LIVES[S.RUNNING], stop()))
    state = story.when(exited(code=143)).then(
        e.ContainerExited(run=1, at=NOW, exit_code=143), e.ContainerStopped(at=NOW)
    )
    assert (state.status, state.stop, state.pid, state.endpoints, state.exits) == (S.EXITED, None, 0, (), 1)


def test_a_second_stop_that_is_due_later_waits_for_the_first() -> None:
    state = live(*LIVES[S.RUNNING], stop(deadline=NOW + SECOND))
    assert outcome(DECIDER, state, stop(deadline=NOW + 10 * SECOND)) == "nothing"


def test_a_second_stop_that_is_due_sooner_wins() -> None:
    state = live(*LIVES[S.RUNNING], stop(deadline=NOW + 60 * SECOND), stop(deadline=NOW + SECOND))
    assert state.stop is not None
    assert state.stop.deadline == NOW + SECOND


def test_a_stop_with_a_deadline_overrides_one_without() -> None:
    state = live(*LIVES[S.RUNNING], stop(deadline=0), stop())
    assert state.stop is not None
    assert state.stop.deadline == NOW + 10 * SECOND


def test_a_stop_during_a_restart_cancels_the_new_start() -> None:
    state = live(*LIVES[S.RUNNING], RESTART, stop(), exited())
    assert (state.status, state.manually_stopped) == (S.EXITED, True)


def test_a_restart_is_one_stop_and_a_start_that_is_due_at_once() -> None:
    story = Story(DECIDER, ID, *history(*LIVES[S.RUNNING], RESTART))
    state = story.when(exited(at=NOW + 5)).then(
        e.ContainerExited(run=1, at=NOW + 5, exit_code=0, will_restart=True),
        e.ContainerStopped(at=NOW + 5, restart=True),
        e.ContainerRestartScheduled(due_at=NOW + 5, delay_ms=0, restart_count=0),
    )
    assert (state.status, state.manually_stopped) == (S.RESTARTING, False)


def test_a_restart_does_not_remove_an_auto_remove_container() -> None:
    assert live(create(auto_remove=True), START, started(), RESTART, exited()).status is S.RESTARTING


@pytest.mark.parametrize("ending", [(), (stop(),), (kill(),)])
def test_the_exit_of_an_auto_remove_container_requests_its_removal(ending: tuple[Command, ...]) -> None:
    events = history(create(auto_remove=True), START, started(), *ending, exited())
    assert events[-1] == e.ContainerRemoveRequested(at=NOW, volumes=True, auto=True)


def test_a_failed_start_removes_an_auto_remove_container() -> None:
    state = live(create(auto_remove=True), START, failed())
    assert (state.status, state.remove_volumes) == (S.REMOVING, True)


@pytest.mark.parametrize("signal", [9, 15])
def test_a_kill_with_a_terminating_signal_suppresses_the_restart_policy(signal: int) -> None:
    state = live(create(restart_policy=ALWAYS), START, started(), kill(signal), exited())
    assert (state.status, state.manually_stopped) == (S.EXITED, True)


def test_a_kill_with_a_non_terminating_signal_keeps_the_restart_policy() -> None:
    assert live(create(restart_policy=ALWAYS), START, started(), kill(1), exited()).status is S.RESTARTING


def test_a_custom_stop_signal_counts_as_a_terminating_signal() -> None:
    command = replace(create(restart_policy=ALWAYS), config=ContainerConfig(cmd=("x",), stop_signal="SIGUSR1"))
    assert live(command, START, started(), kill(10), exited()).status is S.EXITED
    assert live(command, START, started(), kill(15), exited()).status is S.RESTARTING


def test_only_sigkill_is_repeated_until_the_process_is_gone() -> None:
    assert live(*LIVES[S.RUNNING], kill(15)).kill_signal == 0
    assert live(*LIVES[S.RUNNING], kill(9)).kill_signal == 9
    assert live(*LIVES[S.RUNNING], kill(9), exited()).kill_signal == 0


def test_a_lost_exit_is_reported_as_lost() -> None:
    lost = c.ReportExited(container_id=ID, run=1, at=NOW, exit_code=255, oom_killed=False, lost=True)
    assert history(*LIVES[S.RUNNING], lost)[-1] == e.ContainerExited(run=1, at=NOW, exit_code=255, lost=True)
    assert live(*LIVES[S.RUNNING], lost).track_record.trouble == ""


def test_the_exit_time_is_never_before_the_start_time() -> None:
    """The exit of a process may be observed before its start is reported."""
    ended = live(create(), START, started(at=NOW + 5), exited(at=NOW + 3))
    assert (ended.started_at, ended.finished_at) == (NOW + 5, NOW + 5)


# -- the freezer ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("ending", [stop(), kill(), RESTART])
def test_a_container_stopped_while_it_is_being_paused_is_thawed(ending: Command) -> None:
    story = Story(DECIDER, ID, *history(*LIVES[S.PAUSING], ending))
    state = story.when(REPORT_PAUSED).then(e.ContainerPaused(at=NOW), e.ContainerUnpauseRequested(at=NOW))
    assert state.status is S.UNPAUSING


def test_a_pause_that_the_kernel_refused_leaves_the_container_running() -> None:
    state = live(*LIVES[S.PAUSING], REPORT_FREEZE_FAILED)
    assert (state.status, state.freeze_failures, state.freeze_error) == (S.RUNNING, 1, "EBUSY")


def test_an_unpause_that_the_kernel_refused_leaves_the_container_paused() -> None:
    assert live(*LIVES[S.UNPAUSING], REPORT_FREEZE_FAILED).status is S.PAUSED


# -- restart policies ----------------------------------------------------------------------------------------------


def failing(times: int, policy: RestartPolicy, *, ran_ns: int = 0) -> list[Command]:
    """Return the commands for a number of runs, each of which ends with code 1 after `ran_ns`."""
    commands: list[Command] = [create(restart_policy=policy)]
    for run in range(1, times + 1):
        commands += [START, started(run), exited(run, code=1, at=NOW + ran_ns)]
    return commands


def test_the_restart_delay_grows_after_each_short_run_and_restarts_are_counted() -> None:
    scheduled = [event for event in history(*failing(12, ALWAYS)) if isinstance(event, e.ContainerRestartScheduled)]
    assert [event.delay_ms for event in scheduled] == [
        *(100 * 2**n for n in range(10)),
        60_000,
        60_000,
    ]
    assert [event.restart_count for event in scheduled] == list(range(1, 13))
    assert all(event.due_at == NOW + event.delay_ms * MS for event in scheduled)


def test_a_run_of_ten_seconds_resets_the_restart_delay() -> None:
    state = live(*failing(5, ALWAYS), START, started(6), exited(6, at=NOW + 10 * SECOND))
    assert (state.restart_delay_ms, state.restart_count) == (100, 6)


def test_on_failure_gives_up_after_its_count() -> None:
    state = live(*failing(4, RestartPolicy(name="on-failure", maximum_retry_count=3)))
    assert (state.status, state.restart_count) == (S.EXITED, 3)


def test_a_manual_start_resets_the_count_of_on_failure() -> None:
    policy = RestartPolicy(name="on-failure", maximum_retry_count=3)
    state = live(*failing(5, policy))
    assert (state.status, state.restart_count, state.restart_delay_ms) == (S.RESTARTING, 1, 100)


def test_on_failure_does_not_restart_after_exit_code_zero() -> None:
    assert live(create(restart_policy=RestartPolicy(name="on-failure")), START, started(), exited()).status is S.EXITED


def test_a_stop_during_the_restart_delay_cancels_the_restart() -> None:
    state = live(*LIVES[S.RESTARTING], stop())
    assert (state.status, state.manually_stopped, state.restart_due_at) == (S.EXITED, True, 0)


@pytest.mark.parametrize(
    ("policy", "ending", "again"),
    [
        ("always", (), True),
        ("always", (stop(), exited()), True),
        ("unless-stopped", (), True),
        ("unless-stopped", (stop(), exited()), False),
        ("on-failure", (), False),
        ("no", (), False),
        ("", (), False),
    ],
)
def test_the_restart_policy_decides_which_containers_start_with_the_engine(
    policy: str, ending: tuple[Command, ...], again: bool
) -> None:
    state = live(create(restart_policy=RestartPolicy(name=policy)), START, started(), *ending)
    assert restarts_at_boot(state) is again


@pytest.mark.parametrize(
    ("ending", "again"),
    [
        ((stop(shutdown=True), exited()), True),
        ((stop(shutdown=True), OVERDUE, exited(code=137)), True),
        ((stop(), stop(shutdown=True), exited()), False),
        ((stop(shutdown=True), stop(), exited()), False),
    ],
)
def test_an_engine_shutdown_does_not_count_as_a_manual_stop(ending: tuple[Command, ...], again: bool) -> None:
    """It does not start again immediately, but with the next engine, unless a user stopped it."""
    state = live(create(restart_policy=RestartPolicy(name="unless-stopped")), START, started(), *ending)
    assert state.status is S.EXITED
    assert restarts_at_boot(state) is again


def test_a_container_that_never_ran_does_not_start_with_the_engine() -> None:
    assert not restarts_at_boot(live(create(restart_policy=ALWAYS)))


# -- the rest ------------------------------------------------------------------------------------------------------


def test_an_update_changes_only_the_given_fields() -> None:
    state = live(create(cpu_shares=512, memory=32 << 20), UPDATE)
    assert (state.host.memory, state.host.cpu_shares) == (64 << 20, 512)


def test_a_restart_policy_conflicts_with_auto_remove() -> None:
    command = c.UpdateContainer(container_id=ID, resources=None, restart_policy=ALWAYS)
    Story(DECIDER, ID, *history(create(auto_remove=True))).when(command).rejected(
        CONFLICT,
        f"Cannot update container {ID}: "
        "Restart policy cannot be updated because AutoRemove is enabled for the container",
    )


@pytest.mark.parametrize("name", ["", "no"])
def test_an_auto_remove_container_can_be_updated_without_a_restart_policy(name: str) -> None:
    """`docker update --memory` sends a policy with an empty name."""
    command = replace(UPDATE, restart_policy=RestartPolicy(name=name))
    assert outcome(DECIDER, live(create(auto_remove=True)), command) == "updated"


def test_new_limits_of_a_running_container_count_only_after_the_kernel_applied_them() -> None:
    """An intent, then an outcome; until then the old limits apply."""
    state = live(*LIVES[S.RUNNING], UPDATE)
    assert (state.updating is not None, state.host.memory) == (True, 0)
    assert outcome(DECIDER, state, UPDATE) == NO
    assert live(*LIVES[S.RUNNING], UPDATE, REPORT_UPDATED).host.memory == LIMITS.memory
    refused = live(*LIVES[S.RUNNING], UPDATE, REPORT_UPDATE_FAILED)
    assert (refused.host.memory, refused.updating, refused.failed_update) == (0, None, 1)
    assert outcome(DECIDER, refused, REPORT_UPDATED) == "nothing"


def test_limits_pending_at_the_exit_apply_to_the_next_run() -> None:
    state = live(*LIVES[S.RUNNING], UPDATE, exited())
    assert (state.status, state.updating, state.host.memory) == (S.EXITED, None, LIMITS.memory)


def test_updating_the_restart_policy_takes_effect_at_once() -> None:
    command = c.UpdateContainer(container_id=ID, resources=None, restart_policy=ALWAYS)
    assert outcome(DECIDER, live(*LIVES[S.RUNNING]), command) == "updated"


@pytest.mark.parametrize(
    ("have", "fields", "message"),
    [
        ({"cpu_period": 9000}, {"nano_cpus": 10**9}, "Nano CPUs cannot be updated as CPU Period has already been set"),
        ({"cpu_quota": 9000}, {"nano_cpus": 10**9}, "Nano CPUs cannot be updated as CPU Quota has already been set"),
        ({"nano_cpus": 10**9}, {"cpu_period": 9000}, "CPU Period cannot be updated as NanoCPUs has already been set"),
        ({"nano_cpus": 10**9}, {"cpu_quota": 9000}, "CPU Quota cannot be updated as NanoCPUs has already been set"),
        (
            {"memory": 32 << 20, "memory_swap": 64 << 20},
            {"memory": 65 << 20},
            "Memory limit should be smaller than already set memoryswap limit, update the memoryswap at the same time",
        ),
    ],
)
def test_an_update_that_conflicts_with_existing_settings_is_refused(have: dict, fields: dict, message: str) -> None:
    command = c.UpdateContainer(container_id=ID, resources=Resources(**fields), restart_policy=None)
    Story(DECIDER, ID, *history(create(**have))).when(command).rejected(
        CONFLICT, f"Cannot update container {ID}: {'Conflicting options: ' if 'CPU' in message else ''}{message}"
    )


def test_an_empty_update_has_an_event_as_in_docker() -> None:
    nothing = c.UpdateContainer(container_id=ID, resources=None, restart_policy=None)
    assert outcome(DECIDER, live(create()), nothing) == "updated"


@pytest.mark.parametrize("mode", ["host", "container:" + ID])
def test_a_container_without_a_network_namespace_of_its_own_joins_no_network(mode: str) -> None:
    message = (
        "container sharing network namespace with another container or host cannot be connected to any other network"
    )
    command = replace(create(), host=HostConfig(network_mode=mode))
    Story(DECIDER, ID, *history(command)).when(CONNECT).rejected(INVALID, message)


def test_only_a_container_in_the_mode_host_leaves_and_joins_the_host_network_and_only_while_stopped() -> None:
    host = replace(WISH, name="host")
    connect = replace(CONNECT, attachment=host)
    disconnect = c.DisconnectContainer(container_id=ID, at=connect.at, network_id=host.network_id, name="host")
    on_host = replace(create(), host=HostConfig(network_mode="host"), networks=(host,))
    assert live(on_host, disconnect).networks == ()
    assert [attachment.name for attachment in live(on_host, disconnect, connect).networks] == ["host"]
    Story(DECIDER, ID, *history(on_host, *LIVES[S.RUNNING][1:])).when(disconnect).rejected(
        INVALID, "cannot disconnect container from host network - container was created in host network mode"
    )
    Story(DECIDER, ID, *history(create())).when(connect).rejected(
        INVALID, "cannot connect container to host network - container must be created in host network mode"
    )


def test_a_running_container_is_connected_only_after_the_driver_reports_success() -> None:
    state = live(*LIVES[S.RUNNING], CONNECT)
    assert (state.connecting, state.networks, state.endpoints) == ((WISH,), (ATTACHED,), (HELD,))
    state = live(*LIVES[S.RUNNING], CONNECT, CONNECTED)
    assert (state.connecting, state.networks, state.endpoints) == ((), (ATTACHED, WISH), (HELD, NEW))


def test_a_join_that_failed_is_reported_until_it_succeeds() -> None:
    state = live(*LIVES[S.RUNNING], CONNECT, CONNECT_FAILED)
    assert (state.connecting, state.connect_errors) == ((), ((OTHER, "no room"),))
    assert live(*LIVES[S.RUNNING], CONNECT, CONNECT_FAILED, CONNECT, CONNECTED).connect_errors == ()


def test_a_running_container_is_disconnected_only_after_the_driver_reports_success() -> None:
    state = live(*LIVES[S.RUNNING], DISCONNECT)
    assert (state.disconnecting, state.endpoints) == ((HELD.network_id,), (HELD,))
    state = live(*LIVES[S.RUNNING], DISCONNECT, DISCONNECTED)
    assert (state.disconnecting, state.endpoints, state.networks) == ((), (), ())


def test_pending_connects_and_disconnects_are_dropped_at_the_exit() -> None:
    state = live(*LIVES[S.RUNNING], CONNECT, DISCONNECT, exited())
    assert (state.connecting, state.disconnecting, state.endpoints) == ((), (), ())


def test_the_health_log_keeps_five_results() -> None:
    state = live(*LIVES[S.RUNNING], *[HEALTH] * 7)
    assert (len(state.health.log), state.health.status) == (5, HealthStatus.HEALTHY)


def test_a_forced_removal_asks_for_the_kill_and_waits_for_the_exit() -> None:
    state = live(*LIVES[S.REMOVING])
    assert state.alive
    assert not live(*LIVES[S.REMOVING], exited()).alive
    assert live(*LIVES[S.REMOVING], exited(), REPORT_REMOVED).status is S.REMOVED


def test_connecting_a_stopped_container_to_its_network_again_changes_nothing() -> None:
    """As in moby, where only a running container has an endpoint that conflicts."""
    again = c.ConnectContainer(container_id=ID, at=NOW, attachment=ATTACHED)
    for status in (S.CREATED, S.EXITED, S.RESTARTING):
        assert DECIDER.decide(live(*LIVES[status]), again) == ()


def test_a_network_created_after_the_container_is_disconnected_by_name() -> None:
    """A container may refer to a network that is created later."""
    state = replace(live(*LIVES[S.CREATED]), networks=(NetworkAttachment(name="late"),))
    leave = c.DisconnectContainer(container_id=ID, at=NOW, network_id=OTHER, name="late")
    for event in DECIDER.decide(state, leave):
        state = DECIDER.evolve(state, event)
    assert state.networks == ()


def test_a_connection_follows_the_network_name_until_the_container_has_run_on_it() -> None:
    """A container that was connected while stopped knows the network by its name. If the network is removed, a
    new one with the same name replaces it, and the container can be disconnected by that name."""
    stopped = live(*LIVES[S.EXITED])
    (connected,) = DECIDER.decide(stopped, c.ConnectContainer(container_id=ID, at=NOW, attachment=WISH))
    assert connected == e.ContainerConnected(attachment=NetworkAttachment(name=WISH.name))
    old = replace(stopped, networks=(replace(WISH, network_id="d9" * 32),))
    assert DECIDER.evolve(old, connected).networks == (NetworkAttachment(name=WISH.name),)
    for network_id in ("", WISH.network_id):
        leave = c.DisconnectContainer(container_id=ID, at=NOW, network_id=network_id, name=WISH.name)
        (disconnected,) = DECIDER.decide(old, leave)
        assert DECIDER.evolve(old, disconnected).networks == ()


def test_two_concurrent_disconnects_count_as_one() -> None:
    """A second request waits for the first one."""
    leave = c.DisconnectContainer(container_id=ID, at=NOW, network_id=ATTACHED.network_id)
    state = live(*LIVES[S.RUNNING])
    events = DECIDER.decide(state, leave)
    assert len(events) == 1
    state = DECIDER.evolve(state, events[0])
    assert DECIDER.decide(state, leave) == ()
    assert DECIDER.evolve(state, events[0]).disconnecting == (ATTACHED.network_id,)


def test_the_network_none_cannot_be_combined_with_another() -> None:
    """The response is 400, as in moby."""
    state = replace(live(*LIVES[S.CREATED]), networks=(NetworkAttachment(name="none", network_id="e5" * 32),))
    with pytest.raises(Rejected) as refused:
        DECIDER.decide(state, CONNECT)
    assert refused.value.reason is INVALID


def test_require_running_is_refused_in_every_other_status() -> None:
    """An exec that is requested during the removal of its container is not created."""
    require = c.RequireRunning(container_id=ID, requested_name="web")
    assert DECIDER.decide(live(*LIVES[S.RUNNING]), require) == ()
    for status in set(Status) - {S.RUNNING, S.ABSENT, S.REMOVED}:
        assert outcome(DECIDER, live(*LIVES[status]), require) == NO


def test_a_forced_removal_waits_for_a_process_that_has_no_pid() -> None:
    """After a restart, the engine may find the exit of a process that it never saw. A removal does not lose the
    exit."""
    removing = live(create(), START, started(pid=0), remove(force=True))
    assert removing.alive
    assert not live(create(), START, started(pid=0), remove(force=True), exited()).alive


def test_a_restart_of_a_stopped_container_is_its_next_run() -> None:
    assert live(*LIVES[S.EXITED], RESTART, started(2)).status is S.RUNNING


@pytest.mark.parametrize(("ran_for_s", "delay_ms"), [(1, 200), (10, 100)])
def test_without_a_measured_duration_the_times_of_a_run_decide_its_backoff(ran_for_s: int, delay_ms: int) -> None:
    second_run = (*LIVES[S.RESTARTING], START, started(2))
    assert live(*second_run, exited(2, at=NOW + ran_for_s * SECOND)).restart_delay_ms == delay_ms


@pytest.mark.parametrize(
    ("ending", "expected"),
    [((), "stop_requested"), ((kill(),), "nothing"), ((kill(15),), "nothing"), ((stop(),), "nothing")],
)
def test_an_unhealthy_container_is_not_restarted_while_a_user_ends_it(
    ending: tuple[Command, ...], expected: str
) -> None:
    state = live(*LIVES[S.RUNNING], replace(HEALTH, status=HealthStatus.UNHEALTHY), *ending)
    restart = c.RestartUnhealthy(container_id=ID, run=1, at=NOW, signal=15, deadline=NOW + SECOND)
    assert outcome(DECIDER, state, restart) == expected


def checkpoint(*, exits: bool) -> tuple[Command, Command]:
    """Return the request for a checkpoint, and the report of its success."""
    nightly = Checkpoint(name="nightly")
    request = c.CheckpointContainer(container_id=ID, checkpoint=nightly, exits=exits)
    return request, c.ReportCheckpointed(container_id=ID, checkpoint=nightly)


@pytest.mark.parametrize(("exits", "status"), [(True, S.EXITED), (False, S.RESTARTING)])
def test_a_checkpoint_that_ends_a_container_suppresses_the_restart_policy(exits: bool, status: Status) -> None:
    state = live(create(restart_policy=ALWAYS), START, started(), *checkpoint(exits=exits), exited(code=137))
    assert state.status is status


def test_a_checkpoint_does_not_replace_one_of_the_same_name() -> None:
    request, report = checkpoint(exits=False)
    Story(DECIDER, ID).when(*LIVES[S.RUNNING], request, report, request).rejected(
        CONFLICT, "checkpoint with name nightly already exists for container web"
    )
