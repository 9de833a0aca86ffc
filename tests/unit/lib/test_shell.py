"""A rendered command gives a real shell the words that were interpolated."""

import os
import subprocess
from pathlib import Path
from typing import NamedTuple, override

import pytest

from engine.lib import shell
from engine.lib.printable import printable

PRINTABLE = ["plain", "", "/srv/a b $(id)", "it's", '"', "`id`", "a\\", "*", "~", "#", "a;b", "!!", "{a,b}", "données"]
UNPRINTABLE = ["a\nb", "\x1b]0;title\x07", "\t7", "\x9b", "\u202e", "a\udcffb", "\n'; echo injected; '\\"]


def words_in(program: str, command: str) -> list[str]:
    output = subprocess.run([program, "-c", command], capture_output=True, check=True).stdout
    return os.fsdecode(output).split("\0")[:-1]


@pytest.mark.parametrize(
    ("program", "value"), [*(("sh", value) for value in PRINTABLE), *(("bash", v) for v in PRINTABLE + UNPRINTABLE)]
)
def test_a_shell_reads_the_value_wherever_it_stands(program: str, value: str) -> None:
    command = shell.command(t"""printf '%s\\0' {value} from={value}@x '<{value}>' "<{value}>" {[value, value]}""")
    assert printable(command) == command
    assert words_in(program, command) == [value, f"from={value}@x", f"<{value}>", f"<{value}>", value, value]


def test_a_shell_without_dollar_quotes_still_sees_one_word() -> None:
    assert len(words_in("sh", shell.command(t"printf '%s\\0' {UNPRINTABLE[-1]}"))) == 1


def test_ordinary_values_are_not_quoted() -> None:
    command = shell.command(t"cp {Path('/srv/a-1.db')} {'user@host:5000/a_b'} 'id!={'n1'}' {7:03}")
    assert command == "cp /srv/a-1.db user@host:5000/a_b 'id!=n1' 007"


def test_an_empty_list_leaves_no_gap() -> None:
    assert shell.command(t"docker rollback {[]} shop {()}") == "docker rollback shop"


def test_a_named_tuple_is_one_word() -> None:
    class Platform(NamedTuple):
        system: str
        machine: str

        @override
        def __str__(self) -> str:
            return f"{self.system}/{self.machine}"

    assert shell.command(t"--platform {Platform('linux', 'arm64')}") == "--platform linux/arm64"


def test_commands_are_composed_of_templates() -> None:
    removals = shell.joined(" && ", (t"rm {name}" for name in ("a b", "c")))
    assert shell.command(t"cd {'/x y'} && {removals}") == "cd '/x y' && rm 'a b' && rm c"


def test_a_leading_dash_does_not_become_an_option() -> None:
    assert shell.command(t"mv {'-f':path} {'/b':path}") == "mv ./-f /b"
    assert shell.command(t"start {['a', '-b']:operand}") == "start -- a -b"
    assert shell.command(t"start {'a':operand}") == "start a"


def test_a_message_quotes_only_between_backticks() -> None:
    path = "/a` b"
    assert shell.message(t"{path} ({1.5:.2f}): run `rm {path}`, not {path}.") == (
        "/a` b (1.50): run `rm '/a` b'`, not /a` b."
    )
