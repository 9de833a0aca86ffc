"""`docker run -it` and `docker exec -it` from a real terminal."""

import contextlib
import socket

import pytest

from tests.deadlines import DEADLINE_S
from tests.support.clients.terminal import DETACH, Terminal, terminal
from tests.support.engine import Engine
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root
PROMPT = "# "


def test_a_shell_at_a_terminal(engine: Engine) -> None:
    """A prompt, an echo, a command's output, the exit code of the shell."""
    with terminal(tool("docker"), "run", "-it", "--rm", "busybox", "sh", env=engine.environment) as shell:
        shell.expect(PROMPT)
        shell.type("test -t 0 && echo is a $((6*7)) terminal\n")
        shell.expect("is a 42 terminal\r\n")
        shell.type("echo $TERM; exit 3\n")
        shell.expect("xterm")
        assert shell.ended() == 3
    assert engine.out("ps", "-aq") == ""


def test_the_size_of_the_terminal_follows_the_window(engine: Engine) -> None:
    """At the start, and with every SIGWINCH."""
    with terminal(
        tool("docker"), "run", "-it", "--rm", "busybox", "sh", env=engine.environment, rows=33, columns=91
    ) as shell:
        shell.expect(PROMPT)
        await_size(shell, "33 91")
        shell.resize(44, 132)
        await_size(shell, "44 132")
        shell.type("exit\n")
        assert shell.ended() == 0


def await_size(shell: Terminal, size: str) -> None:
    """The CLI sends the size after some time: repeat until it matches."""
    shell.type(f"until [ \"$(stty size)\" = '{size}' ]; do sleep 0.02; done; echo si'ze' is right\n")
    shell.expect("size is right\r\n", meanwhile=shell.tell_size)


def test_an_interrupt_reaches_the_foreground(engine: Engine) -> None:
    """The terminal handles ctrl-c, not the client."""
    with terminal(tool("docker"), "run", "-it", "--rm", "busybox", "sh", env=engine.environment) as shell:
        shell.expect(PROMPT)
        shell.type("sleep 1000\n")
        container_id = engine.out("ps", "-q")
        engine.wait_for(lambda: "sleep 1000" in engine.out("top", container_id))
        shell.type("\x03")
        shell.expect(PROMPT)
        shell.type("exit 5\n")
        assert shell.ended() == 5


def test_detach_and_attach_again(engine: Engine) -> None:
    """After ctrl-p ctrl-q the shell continues; a later attach reaches the same shell."""
    with terminal(tool("docker"), "run", "-it", "--name", "kept", "busybox", "sh", env=engine.environment) as shell:
        shell.expect(PROMPT)
        shell.type("MARK=still; echo s'et'\n")
        shell.expect("set\r\n")
        shell.type(DETACH)
        assert shell.ended() == 0
    assert engine.out("inspect", "-f", "{{.State.Running}}", "kept") == "true"
    with terminal(tool("docker"), "attach", "kept", env=engine.environment) as shell:
        shell.type("echo $MARK he're'\n")
        shell.expect("still here\r\n")
        shell.type("exit 9\n")
        assert shell.ended() == 9


def test_detach_keys_can_be_chosen(engine: Engine) -> None:
    """Ctrl-P Ctrl-Q then have no special meaning."""
    with terminal(
        tool("docker"), "run", "-it", "--detach-keys", "ctrl-x,x", "--name", "kept", "busybox", "cat",
        env=engine.environment,
    ) as shell:  # fmt: skip
        engine.wait_for(lambda: engine.out("ps", "-q"))
        shell.type("hello\n")
        shell.expect("hello\r\n")
        shell.type("\x18x")
        assert shell.ended() == 0
    assert engine.out("ps", "--format", "{{.Names}}") == "kept"


def test_the_engine_detects_detach_keys_if_the_client_does_not(engine: Engine) -> None:
    """The CLI detects the keys itself; for other clients the engine does."""
    engine.cli("run", "-dit", "--name", "kept", "busybox", "cat")
    with contextlib.closing(socket.socket(socket.AF_UNIX)) as client:
        client.settimeout(DEADLINE_S)
        client.connect(str(engine.socket))
        client.sendall(
            b"POST /containers/kept/attach?stream=1&stdin=1&stdout=1 HTTP/1.1\r\nHost: x\r\n"
            b"Connection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 0\r\n\r\n"
        )
        assert client.recv(1000).startswith(b"HTTP/1.1 101 UPGRADED")
        client.sendall(DETACH.encode())
        while client.recv(1000):
            pass
    assert engine.out("inspect", "-f", "{{.State.Running}}", "kept") == "true"


def test_exec_at_a_terminal(engine: Engine) -> None:
    """`exec -it` has its own terminal, with its own size."""
    engine.cli("run", "-d", "--name", "host", "busybox", "sleep", "1000")
    with terminal(tool("docker"), "exec", "-it", "host", "sh", env=engine.environment, rows=25, columns=77) as shell:
        shell.expect(PROMPT)
        await_size(shell, "25 77")
        shell.resize(30, 100)
        await_size(shell, "30 100")
        shell.type("tty; exit 4\n")
        shell.expect("/dev/pts/")
        assert shell.ended() == 4
    assert engine.out("inspect", "-f", "{{.State.Running}}", "host") == "true"


def test_detach_from_an_exec(engine: Engine) -> None:
    """The process of the exec continues."""
    engine.cli("run", "-d", "--name", "host", "busybox", "sleep", "1000")
    with terminal(
        tool("docker"), "exec", "-it", "host", "sh", "-c", "echo up; sleep 777", env=engine.environment
    ) as shell:
        shell.expect("up")
        shell.type(DETACH)
        shell.ended()
        assert "read escape sequence" in shell.seen
    assert "sleep 777" in engine.out("top", "host")


def test_logs_of_a_terminal_contain_its_raw_output(engine: Engine) -> None:
    """Raw, with the terminal's carriage returns."""
    engine.cli("run", "-t", "--name", "raw", "busybox", "sh", "-c", "echo one; echo two")
    assert engine.request("GET", "/containers/raw/logs?stdout=1&stderr=1")[1] == b"one\r\ntwo\r\n"
