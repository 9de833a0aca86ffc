"""Parses what-if commands with the docker CLI's syntax: `rm -f web`, `run -d -p 80:80 app:v2`, `network rm back`.

Commands that the log alone cannot decide are refused with a message.
"""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from replay.fork import creation, images, lifecycle, networks_volumes, prune
from replay.fork.branch import Branch
from replay.fork.command_context import CommandContext, DataRoot, Transaction
from replay.fork.fork import WhatIf
from replay.fork.host import HostModel
from replay.fork.options import Parser, WhatIfError

UNSUPPORTED = {
    "pull": "what a registry would answer is not in the log: take an image that is here, or `tag` one",
    "build": "what a build would make is not in the log: take an image that is here, or `tag` one",
    "load": "what an archive has is not in the log: take an image that is here, or `tag` one",
    "import": "what an archive has is not in the log: take an image that is here, or `tag` one",
    "commit": "what a container wrote is not in the log: take an image that is here, or `tag` one",
    "exec": "what a process would do is not in the log",
}
"""Commands of the CLI that cannot be answered, and why."""


def parse_what_if(command_line: str, time_ns: int, data_root: DataRoot) -> Sequence[tuple[str, WhatIf]]:
    """Parse a what-if command line into one command for each object that it names.

    Returns:
        Pairs of the text to display and the command, which raises NotFoundError for an unknown object.

    Raises:
        WhatIfError: The line is invalid, or the log alone cannot decide it.
    """
    try:
        tokens = shlex.split(command_line)
        if tokens and tokens[0] in UNSUPPORTED:
            raise WhatIfError(UNSUPPORTED[tokens[0]])
        arguments = _parser().parse_args(tokens)
    except ValueError as error:
        raise WhatIfError(f"{command_line.partition(' ')[0]}: {error}") from error
    display_text = _redacted(command_line, tokens, getattr(arguments, "env", ()))
    names: Sequence[str] = getattr(arguments, "names", ())
    if not names:
        return [(display_text, partial(_transactions, arguments, display_text, data_root, time_ns))]
    commands: list[tuple[str, WhatIf]] = []
    for name in names:
        single_arguments = argparse.Namespace(**{**vars(arguments), "name": name})
        others = set(names) - {name}
        single_text = shlex.join(token for token in tokens if token not in others) if others else display_text
        commands.append((single_text, partial(_transactions, single_arguments, single_text, data_root, time_ns)))
    return commands


def _transactions(
    arguments: argparse.Namespace, display_text: str, data_root: DataRoot, time_ns: int, branch: Branch, host: HostModel
) -> Iterator[Transaction]:
    try:
        yield from arguments.handler(arguments, CommandContext(branch, host, data_root, time_ns, display_text))
    except WhatIfError as error:
        raise WhatIfError(f"{display_text.partition(' ')[0]}: {error}") from error


def _redacted(command_line: str, tokens: Iterable[str], env: Sequence[str]) -> str:
    """Remove the values of environment variables, because they may be secrets."""
    if not env:
        return command_line
    redacted = []
    for token in tokens:
        assignment = next((variable for variable in env if token.endswith(variable)), "")
        redacted.append(token.removesuffix(assignment) + assignment.partition("=")[0])
    return shlex.join(redacted)


def _parser() -> Parser:
    root = Parser(prog="--what-if")
    commands = root.add_subparsers(required=True, metavar="COMMAND", parser_class=Parser)
    lifecycle.add(commands)
    creation.add(commands)
    networks_volumes.add(commands)
    images.add(commands)
    for kind in ("system", "container", "image"):
        prune.add(networks_volumes.add_group(commands, kind), kind)
    return root
