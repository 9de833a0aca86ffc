"""Every command in a message is rendered by `engine.lib.shell`, because users paste it into a shell as root."""

import ast
import re

import pytest

from tests.architecture.imports import modules
from tests.architecture.rules.shell_commands import quotes_with_shlex, unquoted_commands

NOT_ADVICE = {
    # Help texts, from literals.
    ("engine.cli.plugins.plugin", "f'  docker {line}'"),
    ("engine.cli.subcommands", "f'ishmaeld {name} {usage}'"),
    ("replay.cli.arguments", "f'  replay {line}'"),
    # They name what has run, or a build step.
    ("engine.cli.migration.units", "f\"systemctl {' '.join(arguments)}: {done.stderr.strip()}\""),
    ("engine.formats.llb.graph", "f'diff {name}'"),
    ("engine.formats.llb.graph", "f'rm {action.rm.path}'"),
    ("engine.projections.events.messages", "f'{key} --all'"),
    # They only look like commands.
    (
        "engine.cli.plugins.backup.restic",
        "f'restic {version} is too old: version 0.18 or later is needed. {_WHERE_TO_GET_IT}'",
    ),
    ("engine.drivers.linux.network.firewall.iptables", "f' -j {chain}'"),
    ("engine.formats.dockerfile.convert", "f\"{keyword} --unset {' '.join(names)}\""),
    ("engine.formats.dockerfile.convert", "f'{keyword} --unset names can not be blank'"),
    ("engine.formats.dockerfile.syntax.instructions", "f'{keyword} --unset does not accept values: {name}'"),
    ("engine.formats.dockerfile.syntax.instructions", "f'{keyword} --unset requires at least one argument'"),
    ("engine.formats.dockerfile.syntax.lint", "'Comment for {} should follow the format: `# {} <description>`'"),
    ("replay.cli.main", "f'{arguments.command} takes one --log'"),
}
QUOTE_FOR_A_PARSER = {
    # The supervisor splits the command of an external runtime again.
    "engine.drivers.linux.runtime.plan",
    "engine.reactors.container.start",
    "engine.reactors.plugin.process",
    # A column of a table, for queries.
    "replay.sql.rows",
}


@pytest.fixture(scope="module")
def trees() -> dict[str, ast.Module]:
    return {name: ast.parse(path.read_text()) for name, path in modules().items()}


def test_values_enter_commands_only_through_a_template(trees: dict[str, ast.Module]) -> None:
    found = {(name, ast.unparse(node)) for name, tree in trees.items() for node in unquoted_commands(tree)}
    assert found == NOT_ADVICE, 'use shell.command(t"...") or shell.message(t"...")'


def test_shlex_quotes_only_what_is_parsed_again(trees: dict[str, ast.Module]) -> None:
    assert {name for name, tree in trees.items() if quotes_with_shlex(tree)} == QUOTE_FOR_A_PARSER


def test_the_scripts_of_the_console_put_only_ids_into_commands() -> None:
    """They cannot call `shell.command`. A command with any other value must come from the server."""
    scripts = "".join(path.read_text() for path in modules()["replay.report.page"].parent.glob("*.js"))
    commands = re.findall(r"`(?:docker|ishmaeld|replay) [^`\n]*`", scripts)
    assert {value for command in commands for value in re.findall(r"\$\{(.*?)\}", command)} == {
        "removal.ID.slice(0, 12)"
    }


@pytest.mark.parametrize(
    "source",
    [
        'f"docker volume create -o from={source}@{rollback.keep_as} copy"',
        'f"To see those writes, run `docker volume create -o from={source}@{name} copy`."',
        'f"Run `any-program {path}`."',
        'f"Run `{program} --retry`."',
        'f"Remove it: rm -r {path}"',
        'f"cd {folder} && make"',
        'f"To keep it out, add --exclude {path}."',
        '"docker rm " + name',
        '"Run `chown 0 " + path + "`."',
        '"docker rm %s" % name',
        '"docker rm {}".format(name)',
        'ADVICE = "Run `docker rm {name}`."',
        'log.warning("run `docker rm %s`", name)',
        '" ".join(["docker", "rm", name])',
        '" ".join(["docker", "rm", *names])',
        '" && ".join(commands)',
        'shell.message(t"Run docker rm {name}")',
        'f"Use `{DOCKER}`."\nDOCKER = t"docker -H {host}"',
    ],
)
def test_the_check_finds_an_unquoted_value(source: str) -> None:
    assert len(list(unquoted_commands(ast.parse(f"text = {source}")))) == 1


@pytest.mark.parametrize(
    "source",
    [
        'shell.command(t"docker volume create -o from={source}@{name} copy")',
        'shell.message(t"{name} is paused. Run `docker unpause {name}`.")',
        'f"{name} is paused. See `docker ps`."',
        'f"mkdir {path}: not a directory"',
        'run(["docker", "rm", name])',
    ],
)
def test_the_check_accepts_templates_and_prose(source: str) -> None:
    assert not list(unquoted_commands(ast.parse(f"text = {source}")))


@pytest.mark.parametrize("source", ["shlex.quote(path)", "map(shlex.join, lines)", "from shlex import quote"])
def test_the_check_finds_shlex(source: str) -> None:
    assert quotes_with_shlex(ast.parse(source))
