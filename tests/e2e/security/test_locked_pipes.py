"""A container that keeps one of its pipes locked with splice(2) holds up only itself."""

import os
import signal

import pytest

from tests.support.clients.hijacked import hijacked
from tests.support.clients.in_container import HOST_PROGRAMS
from tests.support.engine import Engine
from tests.support.processes import everybody

pytestmark = pytest.mark.root
LOCKER = """
import os, signal, socket, sys
silent, far = socket.socketpair()
signal.signal(signal.SIGUSR1, lambda *_: far.send(b"after\\n"))
pipe = os.open(f"/proc/self/fd/{sys.argv[1]}", os.O_WRONLY)
os.write(1, b"before\\n")
os.splice(silent.fileno(), pipe, 99)
"""


def locker(engine: Engine, fd: int) -> tuple[str, ...]:
    return "/usr/bin/python3", "-c", LOCKER, str(fd), f"locks for {engine.name}"


def wait_until_locked(engine: Engine) -> None:
    def is_locked() -> bool:
        pids = [pid for pid, argv in everybody("cmdline") if f"locks for {engine.name}".encode() in argv]
        return any(pid in pids and b"unix_stream" in place for pid, place in everybody("wchan"))

    engine.wait_for(is_locked)


def assert_others_are_served(engine: Engine) -> None:
    assert engine.out("run", "--rm", "-i", "busybox", "cat", data="ahoy", timeout_s=30) == "ahoy"


@pytest.mark.parametrize("attempt", ["the first thread", "its successor"])
def test_output_in_a_locked_pipe_is_copied_once_the_pipe_is_unlocked(engine: Engine, attempt: str) -> None:
    engine.cli("run", "-d", "busybox", "sleep", "999")  # both attempts have the same copier
    _, copier = engine.supervisor_and_copier()
    os.kill(copier, signal.SIGSTOP)  # so that it finds output in a pipe that is locked
    try:
        container = engine.out("run", "-d", *HOST_PROGRAMS, "busybox", *locker(engine, 1))
        wait_until_locked(engine)
    finally:
        os.kill(copier, signal.SIGCONT)
    assert_others_are_served(engine)
    engine.cli("kill", "-s", "USR1", container)
    assert engine.out("logs", "-f", container) == "before\nafter"


def test_input_for_a_locked_pipe_blocks_nothing_else(engine: Engine) -> None:
    container = engine.out("run", "-d", "-i", *HOST_PROGRAMS, "busybox", *locker(engine, 0))
    wait_until_locked(engine)
    with hijacked(engine, f"/containers/{container}/attach?stream=1&stdin=1&stdout=1") as client:
        client.send(b"input\n")
        assert_others_are_served(engine)


def test_the_pipe_of_an_exec_is_closed_though_its_child_keeps_it_locked(engine: Engine) -> None:
    container = engine.out("run", "-d", *HOST_PROGRAMS, "busybox", "sleep", "999")
    script = '"$@" & until grep -q unix_stream /proc/$!/wchan; do sleep 0.05; done'
    engine.cli("exec", container, "sh", "-c", script, "sh", *locker(engine, 2), timeout_s=30)
    assert_others_are_served(engine)
