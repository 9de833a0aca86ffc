"""The event loop of supervisor and copier: which handlers are called when several descriptors are ready at once."""

import os

import pytest

from engine.drivers.linux.supervisor import loop as loop_module
from engine.drivers.linux.supervisor.loop import FAILURES_MAX, READ, Loop


def a_pipe_that_is_ready() -> int:
    readable, writable = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    os.write(writable, b"word")
    os.close(writable)
    return readable


def test_a_descriptor_reused_in_the_same_iteration_is_not_taken_for_ready() -> None:
    """If a child's exit is handled first, its report descriptor is closed, and the next descriptor gets its number."""
    loop, heard = Loop(), []
    pipes = [a_pipe_that_is_ready(), a_pipe_that_is_ready()]
    new = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def end_the_other(fd: int) -> None:
        heard.append("first")
        (other,) = set(pipes) - {fd}
        loop.unwatch(other)
        os.dup2(new, other)  # closes it: the number now belongs to the eventfd, which has no event
        loop.watch(other, lambda events: heard.append("eventfd"))

    for pipe in pipes:
        loop.watch(pipe, lambda events, fd=pipe: end_the_other(fd))
    try:
        loop.run_once(0)
        assert heard == ["first"]
    finally:
        for fd in (*pipes, new):
            os.close(fd)


def test_a_failure_is_logged_and_the_other_handlers_are_called(capsys: pytest.CaptureFixture[str]) -> None:
    """If a supervisor ended because of an error with one container, all others would be lost."""
    loop, heard = Loop(), []
    bad, good = a_pipe_that_is_ready(), a_pipe_that_is_ready()

    def fail(*events: int) -> None:
        raise BlockingIOError("nothing to read")

    loop.watch(bad, fail)
    loop.watch(good, heard.append)
    loop.call_later(0, "deadline", fail)
    loop.call_later(0, "another", lambda: heard.append(-1))
    try:
        loop.run_once(0)
        assert len(heard) == 2
        assert -1 in heard
        assert capsys.readouterr().err.count("BlockingIOError: nothing to read") == 2
    finally:
        os.close(bad)
        os.close(good)


def test_a_handler_that_keeps_failing_is_suspended_and_retried_later(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """This happens to a listener when there are no free descriptors. Without a pause it would use all CPU time, and if
    the pause did not end, no client could connect."""
    monkeypatch.setattr(loop_module, "SUSPEND_S", 0.05)
    loop, calls = Loop(), []
    pipe = a_pipe_that_is_ready()

    def fail(events: int) -> None:
        calls.append(events)
        if len(calls) <= FAILURES_MAX + 1:
            raise OSError("no descriptors left")

    loop.watch(pipe, fail)
    try:
        for _ in range(FAILURES_MAX + 5):
            loop.run_once(0)
        assert len(calls) == FAILURES_MAX
        loop.set_events(pipe, READ)
        for rested in (1, 2):
            loop.run_once(1.0)  # the end of the pause
            loop.run_once(1.0)
            assert len(calls) == FAILURES_MAX + rested
        assert capsys.readouterr().err.count("OSError: no descriptors left") == FAILURES_MAX
        loop.run_once(0)
        assert len(calls) == FAILURES_MAX + 3, "all is well again"
    finally:
        loop.unwatch(pipe)
        os.close(pipe)


def test_a_suspended_descriptor_can_be_unwatched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop_module, "SUSPEND_S", 0.01)
    loop, calls = Loop(), []
    pipe = a_pipe_that_is_ready()

    def fail(events: int) -> None:
        calls.append(events)
        raise ValueError("not this one")

    loop.watch(pipe, fail)
    for _ in range(FAILURES_MAX):
        loop.run_once(0)
    loop.unwatch(pipe)
    os.close(pipe)
    loop.run_once(0.1)
    loop.run_once(0)
    assert len(calls) == FAILURES_MAX
