"""The engine's log messages about the exits of containers."""

import logging

from msgspec.structs import replace

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.config import HostConfig, RestartPolicy
from engine.drivers.interfaces.runtime import Exit
from engine.reactors.container.exit_messages import exit_message, out_of_memory_message

WEB = ContainerState(container_id="4f" * 32, name="web", status=Status.RUNNING)
SERVICE = replace(WEB, host=HostConfig(restart_policy=RestartPolicy(name="always")))


def exited(code: int, **fields: object) -> Exit:
    return Exit(container_id=WEB.container_id, run=1, exit_code=code, finished_at_ns=1, **fields)


def test_a_requested_or_successful_exit_is_not_logged() -> None:
    assert exit_message(WEB, exited(0)) is None
    assert exit_message(replace(WEB, manually_stopped=True), exited(137, signal=9)) is None
    assert exit_message(replace(WEB, status=Status.REMOVING), exited(137, signal=9)) is None


def test_a_failure_has_one_line_and_that_of_a_service_is_a_warning() -> None:
    message = "container web (4f4f4f4f4f4f) ended unexpectedly with exit code 1"
    assert exit_message(WEB, exited(1)) == (logging.INFO, message)
    assert exit_message(SERVICE, exited(1)) == (logging.WARNING, message)
    level, text = exit_message(WEB, exited(137, signal=9, oom_killed=True)) or (0, "")
    assert (level, "by signal 9 after it ran out of memory" in text) == (logging.WARNING, True)


def test_a_restart_loop_does_not_fill_the_log() -> None:
    lines = [exit_message(replace(SERVICE, restart_count=count), exited(1)) for count in range(600)]
    messages = [line[1] for line in lines if line is not None]
    assert len(messages) == 5 + 3
    assert messages[-1] == "container web (4f4f4f4f4f4f) keeps exiting with exit code 1: restarted 500 times in a row"
    assert sum(out_of_memory_message(WEB, count) is not None for count in range(1, 600)) == 4
