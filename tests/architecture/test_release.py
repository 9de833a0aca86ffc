"""The version, the changelog and the fixtures for upgrades agree (docs/internals/releasing.md)."""

from __future__ import annotations

import re

import pytest

from engine.version import ENGINE_VERSION
from scripts.release_notes import CHANGELOG, release_notes
from tests.architecture.imports import ROOT


def test_the_current_version_has_release_notes() -> None:
    assert release_notes(f"v{ENGINE_VERSION}")


def test_a_tag_of_another_version_is_refused() -> None:
    with pytest.raises(ValueError, match=r"the tag is v0\.0\.1"):
        release_notes("v0.0.1")


def test_every_release_has_left_a_data_root() -> None:
    releases = set(re.findall(r"^## (\d+\.\d+\.\d+) ", CHANGELOG.read_text(), re.MULTILINE))
    roots = {path.name.removesuffix(".tar.xz") for path in (ROOT / "tests/e2e/daemon/roots").glob("*.tar.xz")}
    assert releases == roots


def test_the_files_that_the_notice_names_exist() -> None:
    paths = re.findall(r"\b(?:engine|tests)/[\w./-]*\w", (ROOT / "NOTICE").read_text())
    assert [path for path in paths if not (ROOT / path).exists()] == []
