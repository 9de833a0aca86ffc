"""The version, the changelog and the fixtures for upgrades agree (docs/internals/releasing.md)."""

import json
import re
import subprocess
from importlib import metadata

import pytest

from engine.version import ENGINE_VERSION
from scripts.package import interpreter
from scripts.package.bill_of_materials import bill_of_materials
from scripts.package.debian import PACKAGE_VERSION
from scripts.reference.address import ADDRESS, GUIDE, install_guide
from scripts.release_notes import CHANGELOG, release_notes
from tests.architecture.imports import ROOT


def test_the_current_version_has_release_notes() -> None:
    introduction, _, changes = release_notes(f"v{ENGINE_VERSION}").partition("### What is new")
    assert introduction.startswith("Ishmael is a container engine") and "\n- " in changes


def test_the_install_guide_has_the_address_of_the_project() -> None:
    assert GUIDE.read_text() == install_guide(ADDRESS), "run `make docs`"
    assert "https://example.org/apt " in install_guide("https://example.org")


@pytest.mark.parametrize("former", ["0.8.0+py3.11", "0.8.0+py3.15"])
def test_apt_takes_the_package_for_an_upgrade_of_those_without_an_interpreter(former: str) -> None:
    assert subprocess.call(["dpkg", "--compare-versions", PACKAGE_VERSION, "gt", former]) == 0


def test_both_architectures_lock_the_same_release_of_the_projects_python() -> None:
    (version,) = {
        package.version
        for architecture in interpreter.ARCHITECTURES.values()
        for package in interpreter.locked_packages(architecture)
        if package.name == "python"
    }
    assert version.startswith(f"{interpreter.VERSION}.")
    assert "://" not in interpreter.LOCK.read_text()


def test_the_steps_of_the_owner_fit_on_a_short_page() -> None:
    assert len((ROOT / "docs/internals/publishing.md").read_text().split()) <= 300


def test_a_tag_of_another_version_is_refused() -> None:
    with pytest.raises(ValueError, match=r"the tag is v0\.0\.1"):
        release_notes("v0.0.1")


def test_every_release_has_left_a_data_root() -> None:
    releases = set(re.findall(r"^## (\d+\.\d+\.\d+) ", CHANGELOG.read_text(), re.MULTILINE))
    roots = {path.name.removesuffix(".tar.xz") for path in (ROOT / "tests/e2e/daemon/roots").glob("*.tar.xz")}
    assert releases == roots


@pytest.mark.parametrize("part", ["disk", "backup"])
def test_every_release_with_backups_of_a_host_has_left_its_disk_and_its_backup(part: str) -> None:
    releases = re.findall(r"^## (\d+\.\d+\.\d+) ", CHANGELOG.read_text(), re.MULTILINE)
    for release in releases[: releases.index("0.8.0") + 1]:
        assert (ROOT / f"tests/e2e/daemon/hosts/{release}.{part}.tar.xz").exists()


def test_the_changelog_is_short_enough_for_users() -> None:
    text = CHANGELOG.read_text()
    assert len(text.split()) <= 5000
    assert max(len(section.splitlines()) for section in text.split("\n## ")) <= 80


def test_the_page_of_what_is_supported_names_the_bundled_python() -> None:
    rows = (ROOT / "docs/reference/supported.md").read_text().partition("## Python")[2].partition("\n## ")[0]
    assert sorted(set(re.findall(r"\b3\.\d\d\b", rows))) == [interpreter.VERSION]


@pytest.mark.parametrize("architecture", interpreter.ARCHITECTURES.values(), ids=interpreter.ARCHITECTURES)
def test_the_bill_of_materials_has_the_interpreter_and_libraries_and_no_tools(
    architecture: interpreter.Architecture,
) -> None:
    purls = {component["purl"] for component in json.loads(bill_of_materials(architecture))["components"]}
    assert f"pkg:pypi/trio@{metadata.version('trio')}" in purls
    bundled = {purl.partition("@")[0] for purl in purls if f"subdir={architecture.conda}&" in purl}
    assert {"pkg:conda/python", "pkg:conda/openssl", "pkg:conda/libsqlite"} <= bundled
    assert not [purl for purl in purls if "pytest" in purl]


def test_the_files_that_the_notice_names_exist() -> None:
    paths = re.findall(r"\b(?:engine|tests)/[\w./-]*\w", (ROOT / "NOTICE").read_text())
    assert [path for path in paths if not (ROOT / path).exists()] == []
