"""Compose reads the model that `docker upgrade` hands back to it as the project that the user has written."""

import subprocess
from argparse import Namespace
from pathlib import Path

import pytest

from engine.cli.plugins.client import Client
from engine.cli.plugins.compose import Compose, FrozenCompose
from tests.support.engine import ROOT
from tests.support.servers.registry import tool


@pytest.mark.parametrize("ssh_key", ["default", "key=/key"], ids=["from JSON", "from YAML"])
def test_compose_reads_every_key_of_the_model_again(tmp_path: Path, ssh_key: str) -> None:
    program = ROOT / ".tools/current/docker-compose"
    if not program.exists():
        pytest.skip("needs the current Compose, which `make tools` fetches only with micromamba")
    (tmp_path / "cli-plugins").mkdir()
    (tmp_path / "cli-plugins/docker-compose").symlink_to(program)
    file = tmp_path / "compose.yaml"
    file.write_text(Path(__file__).with_name("every_key.yaml").read_text().replace("SSH_KEY", ssh_key))
    (tmp_path / "labels").write_text("c=d\n")
    client = Client(tool("docker"), ["--config", str(tmp_path)])
    options = Namespace(file=[str(file)], project_name=["keys"], project_directory=[], env_file=[], profile=["on"])
    compose = Compose(client, options)

    model = compose.model()
    frozen = FrozenCompose(client, options, model, str(tmp_path), [])
    direct = subprocess.run(compose.command("config", "--hash", "*"), capture_output=True, text=True, check=True)
    assert frozen.hashes("keys", {}) == dict(line.split() for line in direct.stdout.splitlines())
    assert "placement" not in model["services"]["all"]["deploy"]
