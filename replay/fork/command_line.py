"""Parses what-if commands with the docker CLI's syntax: `rm -f web`, `run -d -p 80:80 app:v2`, `network rm back`.

Commands that the log alone cannot decide are refused with a message.
"""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Iterable, Iterator, Sequence
from functools import partial

from replay.fork import creation, images, lifecycle, networks_volumes
from replay.fork.branch import Branch
from replay.fork.command_context import Beside, Scene, Transaction
from replay.fork.fork import Given
from replay.fork.host import Host
from replay.fork.options import Parser, WhatIfError

ELSEWHERE = {
    "pull": "what a registry would answer is not in the log: take an image that is here, or `tag` one",
    "build": "what a build would make is not in the log: take an image that is here, or `tag` one",
    "load": "what an archive has is not in the log: take an image that is here, or `tag` one",
    "import": "what an archive has is not in the log: take an image that is here, or `tag` one",
    "commit": "what a container wrote is not in the log: take an image that is here, or `tag` one",
    "exec": "what a process would do is not in the log",
}
"""Commands of the CLI that cannot be answered, and why."""


def given(words: str, time_ns: int, beside: Beside) -> Sequence[tuple[str, Given]]:
    """Return the commands in a text, each with the text to show; several for several objects. Raises WhatIfError; the
    commands raise NotFoundError for an unknown object."""
    try:
        tokens = shlex.split(words)
        if tokens and tokens[0] in ELSEWHERE:
            raise WhatIfError(ELSEWHERE[tokens[0]])
        asked = _parser().parse_args(tokens)
    except ValueError as error:
        raise WhatIfError(f"{words.partition(' ')[0]}: {error}") from error
    shown = _shown(words, tokens, getattr(asked, "env", ()))
    names: Sequence[str] = getattr(asked, "names", ())
    if not names:
        return [(shown, partial(_made, asked, shown, beside, time_ns))]
    found: list[tuple[str, Given]] = []
    for name in names:
        one = argparse.Namespace(**{**vars(asked), "name": name})
        others = set(names) - {name}
        alone = shlex.join(token for token in tokens if token not in others) if others else shown
        found.append((alone, partial(_made, one, alone, beside, time_ns)))
    return found


def _made(
    asked: argparse.Namespace, shown: str, beside: Beside, time_ns: int, branch: Branch, host: Host
) -> Iterator[Transaction]:
    try:
        yield from asked.made(asked, Scene(branch, host, beside, time_ns, shown))
    except WhatIfError as error:
        raise WhatIfError(f"{shown.partition(' ')[0]}: {error}") from error


def _shown(words: str, tokens: Iterable[str], env: Sequence[str]) -> str:
    """Remove the values of environment variables, because they may be secrets."""
    if not env:
        return words
    bare = []
    for token in tokens:
        said = next((variable for variable in env if token.endswith(variable)), "")
        bare.append(token.removesuffix(said) + said.partition("=")[0])
    return shlex.join(bare)


def _parser() -> Parser:
    root = Parser(prog="--what-if")
    commands = root.add_subparsers(required=True, metavar="COMMAND", parser_class=Parser)
    lifecycle.add(commands)
    creation.add(commands)
    networks_volumes.add(commands)
    images.add(commands)
    return root
