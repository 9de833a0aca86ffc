"""The suite does not depend on the Docker that the machine has installed."""

from pathlib import Path

import pytest

from tests.support.servers.registry import TOOLS, tool


@pytest.mark.parametrize("name", ["runc", "crun", "dockerd", "containerd", "ctr", "skopeo", "docker-registry"])
def test_fetched_programs_come_before_those_on_path(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if not (TOOLS / name).exists():
        pytest.skip(f"no {name}: run scripts/fetch-tools.sh")
    (tmp_path / name).touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    assert tool(name) == str(TOOLS / name)
