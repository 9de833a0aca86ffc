"""The table of advisories in docs/internals/design/security.md names tests that exist."""

import re

from tests.architecture.imports import ROOT

PAGE = (ROOT / "docs/internals/design/security.md").read_text()
TABLE = PAGE.partition("\n## Advisories\n")[2].partition("\n## ")[0]


def test_the_named_tests_exist() -> None:
    sources = (path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    defined = {name for source in sources for name in re.findall(r"def (test_\w+)", source)}
    named = set(re.findall(r"`(test_\w+)`", TABLE))
    assert named
    assert named - defined == set()


def test_each_advisory_has_one_row() -> None:
    advisories = re.findall(r"CVE-\d+-\d+|GHSA-[\w-]+", TABLE)
    assert sorted(advisories) == sorted(set(advisories))
