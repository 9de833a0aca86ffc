"""The isolated host protects the machine, and a file of our own runs through the whole trial."""

import os
from pathlib import Path

import pytest

from tests.corpus.cases import find_cases
from tests.corpus.host import isolated_host
from tests.corpus.twins import Verdict, accepted_matches, run_cases
from tests.sampling import only_in_trial

pytestmark = [pytest.mark.root, pytest.mark.slow]

PROJECT = """
services:
  web:
    image: nginx
    ports: ["8080:80"]
    devices: [/dev/ttyACM0]
    volumes: ["./site:/site"]
"""


def output_of(script: str, *visible: Path) -> list[str]:
    with isolated_host(["sh", "-c", script], visible) as host:
        return host.stdout.read().decode().split()


def test_the_machine_cannot_be_written_from_the_host(tmp_path: Path) -> None:
    paths = f"{tmp_path} /usr {__file__} /sys/kernel /proc/sys/vm/swappiness /proc/sys/kernel/core_pattern /srv"
    assert output_of(f"for path in {paths}; do [ ! -w $path ] || echo $path; done", tmp_path) == ["/srv"]


def test_the_host_has_its_own_namespaces_devices_and_environment() -> None:
    links = [f"/proc/self/ns/{kind}" for kind in ("mnt", "net", "pid", "ipc", "uts", "cgroup")]
    namespaces = output_of(f"readlink {' '.join(links)}")
    assert len(set(namespaces) - set(map(os.readlink, links))) == len(links)
    assert output_of("find /dev -type b; env | cut -d= -f1 | sort") == ["HOME", "PATH", "PWD"]


@only_in_trial("twin")
def test_a_project_is_compared_from_its_start_to_its_removal(tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(PROJECT)
    (result,) = run_cases(find_cases(tmp_path), tmp_path, "overlay2")
    assert result.verdict(accepted_matches()) is Verdict.SAME
    assert result.ishmael.seen[f"restart, {result.case.name}-web-1: published"]["80 at 127.0.0.1"] == "200"
    result.ishmael.seen["afterwards, host: corpus.host"]["files"]["/dev/ttyACM0"] = "removed"
    assert result.verdict(accepted_matches()) is Verdict.DIFFERENT


@only_in_trial("twin")
def test_a_client_that_cannot_start_ends_the_trial(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "compose.yaml").write_text(PROJECT)
    wrapper = tmp_path / "docker-compose"
    wrapper.write_text("#!/bin/sh\nexec /missing/docker-compose\n")
    wrapper.chmod(0o755)
    monkeypatch.setattr("tests.corpus.twins.find_plugins", lambda: {wrapper.name: wrapper})
    with pytest.raises((AssertionError, BrokenPipeError)):
        list(run_cases(find_cases(tmp_path), tmp_path, "overlay2"))
    assert "/missing/docker-compose: not found" in capfd.readouterr().err
