"""Every command in the pages for users is run by a test, or is marked and has valid options."""

import functools
import json
import re
import shlex
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

import pytest

from engine.cli import main, subcommands
from engine.config import options
from replay.cli.main import parser as replay_parser
from tests.support.certificates import Authority
from tests.support.engine import ROOT
from tests.support.guides import ANY_TEXT, DOCS, missing_line, read_steps

PAGES = sorted(
    str(path.relative_to(DOCS)) for kind in ("getting-started", "guides") for path in DOCS.glob(f"{kind}/*.md")
)


@functools.cache
def followed_pages() -> set[str]:
    sources = (path.read_text() for path in (ROOT / "tests").rglob("*.py"))
    return {page for source in sources for page in re.findall(r'\bGuide\(\s*"([^"]+)"', source)}


def own_commands(script: str) -> Iterator[list[str]]:
    """Yield the calls of `ishmaeld` and `replay` that begin a line, without redirections and pipes."""
    for line in re.findall(r"(?m)^(?:sudo )?((?:ishmaeld|replay) .*)", script.replace("\\\n", " ")):
        yield list(takewhile(lambda word: word[0] not in "|&<>", shlex.split(line, comments=True)))


@pytest.mark.parametrize("page", PAGES)
def test_commands_are_run_or_marked(page: str) -> None:
    unmarked = [step.text for step in read_steps(DOCS / page) if step.is_run and not step.file]
    assert page in followed_pages() or not unmarked, "see tests/support/guides.py"


@pytest.mark.parametrize("page", PAGES)
def test_commands_that_the_guides_do_not_run_have_valid_options(page: str, tmp_path: Path) -> None:
    for step in read_steps(DOCS / page):
        if step.file.endswith("ishmael/daemon.json"):
            text = step.text
            if '"tlscert"' in text:
                certificate, key = Authority(tmp_path).issue("server", "127.0.0.1")
                text = json.dumps(
                    json.loads(text) | {"tlscacert": f"{certificate}", "tlscert": f"{certificate}", "tlskey": f"{key}"}
                )
            (tmp_path / "daemon.json").write_text(text)
            assert main.main(["--validate", f"--config-file={tmp_path}/daemon.json"]) == 0, step.text
        for program, *arguments in own_commands("" if step.is_run or step.file else step.text):
            if program == "replay":
                replay_parser().parse_args(arguments)
            else:
                (options.parser() if arguments[0].startswith("-") else subcommands.parser()).parse_args(arguments)


@pytest.mark.parametrize("page", ["../README.md", "index.md", *PAGES])
def test_samples_show_no_wildcards(page: str) -> None:
    outputs = [step.output for step in read_steps(DOCS / page)]
    outputs += re.findall(r"(?ms)^ *```text\n(.*?)^ *```", (DOCS / page).read_text())
    lines = [line for output in outputs for line in output.splitlines() if "..." in line and line.strip() != "..."]
    assert lines == [], "show real output, and mark what differs between runs with <!-- varies: TEXT -->"


def test_a_varying_text_applies_to_the_next_block_only(tmp_path: Path) -> None:
    block = "```console\n$ which docker\nit is /usr/bin/docker\n```\n"
    (page := tmp_path / "page.md").write_text(f"<!-- varies: /usr/bin -->\n{block}{block}")
    missing = [missing_line(step.expected, "it is /opt/docker") for step in read_steps(page)]
    assert missing == ["", "it is /usr/bin/docker"]


@pytest.mark.parametrize(
    ("shown", "missing"),
    [
        ("web   exited (137) at 03:12\n...\nimage 4f5e2a01bc9d", ""),
        (f"web exited {ANY_TEXT}", ""),
        ("web exited", "web exited"),
        (f"image 4f5e2a01bc9d\nweb {ANY_TEXT}", f"web {ANY_TEXT}"),
    ],
)
def test_output_is_compared_without_numbers_and_ids(shown: str, missing: str) -> None:
    assert missing_line(shown, "web exited (1) at 14:00\nmore\nimage abcdefabcdef\n") == missing
