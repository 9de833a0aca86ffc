"""The protocol between the docker CLI and its plugins: help, completion, and running a command.

A plugin describes itself as a `Command` named PLUGIN, which launch.py runs. Source: docker/cli cli-plugins/manager.
"""

import argparse
import os
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Literal, NamedTuple

from engine.cli.plugins.client import Client, CommandError
from engine.lib.printable import printable

CLI_VARIABLE = "DOCKER_CLI_PLUGIN_ORIGINAL_CLI_COMMAND"
COMPLETE = ("__complete", "__completeNoDesc")
GLOBAL_OPTIONS_WITH_VALUES = frozenset(
    "--config -c --context -H --host -l --log-level --tlscacert --tlscert --tlskey".split()
)
OFFER_FILES = ":0"
OFFER_NO_FILES = ":4"
FAILED = 1
INTERRUPTED = 130

Completer = Callable[[Client], Iterable[str]]


class Argument(NamedTuple):
    """A positional argument, such as `name`, or an option, such as `-o --output`.

    Attributes:
        names: The argument's names, separated by spaces.
        value: What the help calls the value. An option without one is a switch.
        nargs: How many values a positional argument takes: one, at most one (`?`), at least one (`+`), or any (`*`).
            An option with `*` can be repeated.
        complete: Returns the values that a shell offers.
    """

    names: str
    help: str
    value: str = ""
    nargs: Literal["", "?", "+", "*"] = ""
    complete: Completer | None = None

    @property
    def is_option(self) -> bool:
        return self.names.startswith("-")


class Command(NamedTuple):
    """A plugin, or one of its subcommands.

    Attributes:
        run: Executes it. It raises CommandError for a failure, or SystemExit for another exit code.
            None if it needs a subcommand.
        examples: One command line per line, without `docker`.
    """

    name: str
    summary: str
    run: Callable[[Client, argparse.Namespace], None] | None = None
    arguments: tuple[Argument, ...] = ()
    subcommands: tuple[Command, ...] = ()
    examples: str = ""


def run_plugin(plugin: Command) -> int:
    """Do what the docker CLI asks of a plugin, and return the exit code."""
    global_options, words = _split_global_options(sys.argv[1:])
    first = words[0] if words else ""
    if first in COMPLETE:
        # During a completion, the variable names the plugin itself.
        print("\n".join(_completions(plugin, Client("docker"), words[2:] or [""])))
        return 0
    root = argparse.ArgumentParser(prog="docker")
    _add_command(root.add_subparsers(required=True).add_parser, plugin)
    arguments, unknown = root.parse_known_args([*words[1:], "--help"] if first == "help" else words)
    if unknown:  # The root parser would print its own usage, which names no option.
        arguments.parser.error(f"unrecognized arguments: {printable(' '.join(unknown))}")
    try:
        arguments.run(Client(os.environ.get(CLI_VARIABLE, "docker"), global_options), arguments)
        sys.stdout.flush()
    except BrokenPipeError:
        # `docker why | head` is not an error, and the interpreter's own flush at exit must not report one.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    except (CommandError, OSError) as error:
        print("\n".join(map(printable, str(error).splitlines())), file=sys.stderr)
        return FAILED
    except UnicodeEncodeError as error:
        print(f"an argument is not valid UTF-8: {printable(error.object)}", file=sys.stderr)
        return FAILED
    except KeyboardInterrupt:
        return INTERRUPTED
    return 0


def container_names(client: Client) -> list[str]:
    return [row["Names"][0].removeprefix("/") for row in client.json("GET", "/containers/json", {"all": True})]


def volume_names(client: Client) -> list[str]:
    return [volume["Name"] for volume in client.json("GET", "/volumes")["Volumes"] or ()]


def _split_global_options(argv: Sequence[str]) -> tuple[Sequence[str], Sequence[str]]:
    """Return the options of `docker` itself, and the words from the command's name on."""
    index = 0
    while index < len(argv) and argv[index].startswith("-"):
        index += 2 if argv[index] in GLOBAL_OPTIONS_WITH_VALUES else 1
    return argv[:index], argv[index:]


def _add_command(add_parser: Callable[..., argparse.ArgumentParser], command: Command) -> None:
    examples = "\n".join(f"  docker {line}" for line in command.examples.splitlines())
    parser = add_parser(
        command.name,
        help=command.summary,
        description=command.summary,
        epilog=examples and f"examples:\n{examples}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.set_defaults(run=command.run, parser=parser)
    for argument in command.arguments:
        names = argument.names.split()
        if not argument.is_option:
            parser.add_argument(*names, metavar=argument.value, nargs=argument.nargs or None, help=argument.help)
        elif argument.nargs:
            parser.add_argument(*names, metavar=argument.value, action="append", default=[], help=argument.help)
        elif argument.value:
            parser.add_argument(*names, metavar=argument.value, default="", help=argument.help)
        else:
            parser.add_argument(*names, action="store_true", help=argument.help)
    if command.subcommands:
        subparsers = parser.add_subparsers(required=command.run is None, metavar="COMMAND")
        for subcommand in command.subcommands:
            _add_command(subparsers.add_parser, subcommand)


def _completions(command: Command, client: Client, words: Sequence[str]) -> list[str]:
    """Return the candidates for the last word, followed by Cobra's directive for the shell."""
    *before, prefix = words
    for subcommand in command.subcommands:
        if before[:1] == [subcommand.name]:
            return _completions(subcommand, client, words[1:])
    candidates = [subcommand.name for subcommand in command.subcommands]
    if prefix.startswith("-"):
        candidates = [argument.names.split()[-1] for argument in command.arguments if argument.is_option]
    elif (argument := _next_argument(command, before)) is not None:
        if argument.value == "FILE":
            return [OFFER_FILES]
        with suppress(CommandError, OSError):  # Without an engine there is nothing to offer.
            candidates = list(argument.complete(client)) if argument.complete else []
    return [*(printable(word) for word in candidates if word.startswith(prefix)), OFFER_NO_FILES]


def _next_argument(command: Command, before: Sequence[str]) -> Argument | None:
    """Return the argument whose value follows these words."""
    options = {
        name: argument for argument in command.arguments if argument.is_option for name in argument.names.split()
    }
    positional = [argument for argument in command.arguments if not argument.is_option]
    awaiting_value: Argument | None = None
    for word in before:
        if awaiting_value is not None:
            awaiting_value = None
        elif word in options:
            awaiting_value = options[word] if options[word].value else None
        elif positional and not word.startswith("-") and positional[0].nargs not in ("+", "*"):
            del positional[0]
    return awaiting_value or next(iter(positional), None)
