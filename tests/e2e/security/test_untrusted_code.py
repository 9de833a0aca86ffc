"""All protections in one container: a signed image, its own ids, an egress list and a read-only socket."""

import shutil
from pathlib import Path

import pytest

from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.clients.compose import install_plugin
from tests.support.clients.cosign import Cosign
from tests.support.clients.in_container import docker_cli_mounts
from tests.support.commands.registries import registry_beside
from tests.support.guides import Guide, config_flag
from tests.support.images import busybox_image
from tests.support.network.internet import engine_with_internet
from tests.support.security.own_ids import refusal
from tests.support.security.user_namespaces import copy_of_etc

pytestmark = pytest.mark.root


@pytest.mark.native_runtime("user namespaces")
def test_the_guide_and_an_undo_of_its_container(tmp_path: Path) -> None:
    """In one Compose file."""
    etc = copy_of_etc(tmp_path / "etc", subuid="", subgid="")
    with (
        engine_with_internet(config_flag(tmp_path / "config"), etc=etc) as internet,
        registry_beside(internet.engine, tmp_path) as registry,
    ):
        engine = internet.engine
        install_plugin(engine)
        install_cli_plugins(engine)
        cosign = Cosign(tmp_path, engine)
        registry.push("ci/agent", "1", busybox_image())
        cosign.sign(f"{registry.address}/ci/agent:1", "ci")
        shutil.copy(cosign.public_key("ci"), tmp_path / "config")
        replace = {
            "registry.example.com": registry.address,
            "/etc/sub": f"{etc}/sub",
            "/run/docker-read-only": f"{engine.root}/docker-read-only",
            "- ./work:/work": "\n      - ".join(["- ./work:/work", *docker_cli_mounts()]),
        }
        with Guide("guides/untrusted-code.md", tmp_path, replace) as guide:
            guide.run(engine)
        assert "image policy" in refusal(engine, "create", "busybox")

        engine.cli("undo")
        engine.restart()
        agent = ("exec", "ci-agent-1")
        assert int(engine.out(*agent, "cat", "/proc/self/uid_map").split()[1]) >= 1_900_000_000
        assert engine.out(*agent, "stat", "-c", "%u", "/work/result") == "0"
        assert engine.out(*agent, "wget", "-qO-", "http://example.com/") == "hello"
        assert "bad address" in refusal(engine, *agent, "wget", "http://example.org/")
        assert "does not allow container.stop" in refusal(engine, *agent, "docker", "stop", "ci-agent-1")
