"""Runs the commands of a page of the documentation on a real engine.

What a page can contain:

- A `sh` block is run as a script, and must succeed.
- In a `console` block, `$ ` begins a command, and the lines after it are its output. They must appear in the real
  output, in that order, apart from numbers, ids, times and spacing. A line `...` tells the reader that lines are left
  out. A command may fail only if its output on the page has the word "error".
- `<!-- varies: TEXT -->` before such a block lets the real output have anything in the place of TEXT, such as a path.
- A block with `title="FILE"` is written to that file.
- `<!-- not run: REASON -->` before a block leaves it out. tests/architecture/docs/test_guides.py still checks its
options.
- `<!-- wait until: COMMAND -->` waits for something that is done before a reader has typed the next command.

The commands run in the engine's network namespace. `ishmaeld` gets the engine's options, `systemctl` starts, stops and
reloads the engine, and /var/lib/ishmael and /etc/ishmael stand for the engine's own folders.
"""

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import COMMAND_S, ROOT, Engine
from tests.support.servers.registry import tool

DOCS = ROOT / "docs"
ANY_TEXT = "<any text>"
_PARTS = re.compile(
    r"^#+ (?P<heading>[^\n]+)"
    r"|^ *<!-- wait until: (?P<condition>[^\n]+) -->"
    r"|^ *<!-- varies: (?P<varying>[^\n]+) -->"
    r"|^(?P<marker> *<!-- not run: [^\n]+ -->\n+)?"
    r" *```(?P<language>\w*)(?: title=\"(?P<file>[^\"]+)\")?[^\n]*\n(?P<text>.*?)^ *```",
    re.MULTILINE | re.DOTALL,
)
_PROMPT = re.compile(r"^\w*\$ +((?:.*\\\n)*.*)\n", re.MULTILINE)
_VARYING = re.compile(
    r"[Ll]ess than a second|[Aa]bout a minute|\d+ (second|minute)s?|\b[0-9a-f]{12,}\b|\b[0-9a-z]{25}\b|\d+(\.\d+)?"
    r"|\b(Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)\b"
)
_LINE_END = re.compile(r"\n|(?<=[^.]\.) (?=[A-Z])")
"""The end of a sentence counts too, because a terminal wraps long lines."""


@dataclass(frozen=True, eq=False)
class Step:
    """A command, a script, or a file to write.

    Attributes:
        section: The nearest heading above it.
        text: The shell's input, or the file's content.
        output: What the page shows as its output.
        varying: The texts that the page marks as varying in the step's block.
        file: The path to write to; "" for a command.
        is_run: False if the page marks it as not run.
    """

    section: str
    text: str
    output: str = ""
    varying: tuple[str, ...] = ()
    file: str = ""
    is_run: bool = True

    @property
    def expected(self) -> str:
        """The output with ANY_TEXT in the place of each varying text."""
        output = self.output
        for text in self.varying:
            output = output.replace(text, ANY_TEXT)
        return output


def read_steps(page: Path) -> Iterator[Step]:
    """Yield the steps of a page, including those that are marked as not run."""
    section = ""
    varying: tuple[str, ...] = ()
    for part in _PARTS.finditer(page.read_text()):
        text = textwrap.dedent(part["text"] or "")
        is_run = not part["marker"]
        if part["heading"]:
            section = part["heading"]
        elif part["condition"]:
            yield Step(section, f"until {part['condition']}; do sleep 0.1; done >/dev/null 2>&1")
        elif part["varying"]:
            varying += (part["varying"],)
        elif part["file"]:
            yield Step(section, text, file=part["file"], is_run=is_run)
        elif part["language"] in ("sh", "bash", "shell"):
            yield Step(section, text, is_run=is_run)
        elif part["language"] == "console" or text.startswith("$ "):
            assert all(piece in text for piece in varying), f"{page.name}: the block lacks one of {varying}"
            _, *pieces = _PROMPT.split(text)
            for command, output in zip(pieces[::2], pieces[1::2], strict=True):
                yield Step(section, command, output, varying, is_run=is_run)
            varying = ()


def missing_line(shown: str, printed: str) -> str:
    """Return the first line of a page's output that the real output lacks, or ""."""

    def normalized(line: str) -> str:
        return " ".join(_VARYING.sub("0", line).split()).removesuffix(".")  # Older CLIs add one to errors.

    printed_lines = map(normalized, _LINE_END.split(printed))
    for line in _LINE_END.split(shown):
        if line.strip(" ."):
            pattern = ".*".join(re.escape(piece.strip()) for piece in normalized(line).split(ANY_TEXT))
            if not any(re.fullmatch(pattern, candidate) for candidate in printed_lines):
                return line
    return ""


def config_flag(folder: Path) -> str:
    """Create an empty daemon.json in a folder, and return the flag for an engine whose page changes that file."""
    folder.mkdir(exist_ok=True)
    (folder / "daemon.json").write_text("{}")
    return f"--config-file={folder}/daemon.json"


class Guide:
    """A page that a test follows. At the end of the `with` block, all of its steps must have been run.

    Args:
        page: Its path below docs/.
        folder: The working directory of its commands.
        replace: Texts in its commands and files, each with what the test uses instead.
        follows: Selects sections by their headings, for a page that two tests share.
    """

    def __init__(
        self,
        page: str,
        folder: Path,
        replace: Mapping[str, object] | None = None,
        *,
        follows: Callable[[str], bool] = lambda _: True,
    ) -> None:
        self._pending = [step for step in read_steps(DOCS / page) if step.is_run and follows(step.section)]
        self._folder = folder
        self._replace = {text: str(replacement) for text, replacement in (replace or {}).items()}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        assert error_type or not self._pending, f"not run: {sorted({step.section for step in self._pending})}"

    def run(self, engine: Engine | None, *sections: str, **variables: str) -> str:
        """Run steps in one shell, and return their output.

        Args:
            engine: The host to run them on. None is this machine, for a page that starts its own engines.
            *sections: The headings whose steps to run. By default, all steps that have not been run yet.
            **variables: Additions to the environment.
        """
        steps = [step for step in self._pending if not sections or step.section in sections]
        assert {step.section for step in steps} >= set(sections), f"no steps in one of {sections}"
        self._pending = [step for step in self._pending if step not in steps]
        replace = _paths_of(engine) | self._replace
        if engine and any("docker why" in step.text for step in steps):
            install_cli_plugins(engine)
        with tempfile.TemporaryDirectory() as outputs:
            script = "".join(_script(step, f"{outputs}/{number:03}") for number, step in enumerate(steps))
            for text, replacement in replace.items():
                script = script.replace(text, replacement)
            status = _run_shell(script, engine, self._folder, variables)
            printed = [path.read_text(errors="replace") for path in sorted(Path(outputs).iterdir())]
        for text, replacement in replace.items():
            printed = [output.replace(replacement, text) for output in printed]
        for step, output in zip(steps, printed, strict=False):
            print(f"$ {step.text}\n{output}", end="")
        assert status == 0, f"the last command ended with {status}"
        missing = [missing_line(step.expected, output) for step, output in zip(steps, printed, strict=True)]
        assert not any(missing), "shown on the page, but not printed:\n" + "\n".join(filter(None, missing))
        return "".join(printed)


def _paths_of(engine: Engine | None) -> dict[str, str]:
    if engine is None:
        return {}
    config = next((flag.partition("=")[2] for flag in engine.flags if flag.startswith("--config-file=")), "")
    etc = Path(config).parent if config else engine.root / "etc-ishmael"
    return {"/var/lib/ishmael": str(engine.data_root), "/etc/ishmael": str(etc)}


def _script(step: Step, output_file: str) -> str:
    command = f"mkdir -p $(dirname {step.file}); cat >{step.file} <<'FILE'\n{step.text}FILE" if step.file else step.text
    may_fail = " || true" if re.search(r"\berror\b", step.output, re.IGNORECASE) else ""
    return f"{{\n{command}\n}} >{output_file} 2>&1{may_fail}\n"


def _run_shell(script: str, engine: Engine | None, folder: Path, variables: Mapping[str, str]) -> int:
    """Run a script, serve its calls of `systemctl`, and return its exit status."""
    path = f"{Path(sys.executable).parent}:{Path(tool('docker')).parent}:{os.environ['PATH']}"
    environment = {**(engine.environment if engine else os.environ), "PATH": path, "no_proxy": "*", "TZ": "UTC"}
    ours, theirs = socket.socketpair()
    prelude = f"""
        set -eu
        trap 'echo exit >&{theirs.fileno()}' EXIT
        systemctl() {{ echo "$*" >&{theirs.fileno()}; read -ru {theirs.fileno()}; }}
    """
    if engine:
        prelude += f'ishmaeld() {{ command ishmaeld "$@" {shlex.join(engine.arguments)}; }}\n'
    enter = [*engine.enter_host, "nsenter", f"--net=/run/netns/{engine.name}"] if engine else []
    with theirs:
        shell = subprocess.Popen(
            [*enter, "bash", "-c", prelude + script], cwd=folder, env={**environment, **variables},
            stdin=subprocess.DEVNULL, pass_fds=[theirs.fileno()], process_group=0,
        )  # fmt: skip
    ours.settimeout(2 * COMMAND_S)
    with ours, ours.makefile() as requests:
        try:
            while (request := requests.readline().split()) not in ([], ["exit"]):
                assert engine is not None
                _systemctl(engine, *request)
                ours.sendall(b"\n")
            shell.wait(COMMAND_S)
        except TimeoutError:
            print("the shell did not end in time")
        finally:
            if shell.poll() is None:
                os.killpg(shell.pid, signal.SIGKILL)
    return shell.wait()


def _systemctl(engine: Engine, verb: str, *units: str) -> None:
    assert verb in ("start", "stop", "restart", "reload"), verb
    assert "ishmael" in units, units
    if verb == "reload":
        assert engine.process is not None
        log_length = len(engine.log.read_text())
        engine.process.send_signal(signal.SIGHUP)
        engine.wait_for(lambda: "SIGHUP: " in engine.log.read_text()[log_length:])
    if verb in ("stop", "restart") and engine.process is not None:
        engine.stop()
    if verb in ("start", "restart") and engine.process is None:
        engine.start()
