"""The command `completion`: prints a script that scripts/reference/commands.py has generated."""

import argparse
import sys
from importlib.resources import files

from replay.cli.arguments import Commands


def add(commands: Commands) -> None:
    summary = "print the completion script for a shell"
    examples = "completion bash > ~/.replay-completion"
    parser = commands.add("completion", summary, run_without_log=_completion, examples=examples)
    parser.add_argument("shell", choices=("bash", "zsh"))


def _completion(arguments: argparse.Namespace) -> int:
    sys.stdout.write(files("replay").joinpath(f"completion/replay.{arguments.shell}").read_text("utf-8"))
    return 0
