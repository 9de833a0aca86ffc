"""The wiki that the guides to upgrades and backups use as their example."""

import re

from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.clients.compose import install_plugin
from tests.support.engine import ROOT, Engine
from tests.support.images import busybox_layer, image_of
from tests.support.servers.registry import TestRegistry

GOOD = "[ -e /config/pages ] || echo Welcome > /config/pages; exec sleep 1000"
BAD = "echo damaged > /config/pages; echo cannot migrate; exit 1"


def as_script(unit: str) -> str:
    """Return what systemd would run for a unit. Files with variables may be missing."""
    templates = {"EnvironmentFile": "[ ! -e {0} ] || . {0}", "ExecStart": "{0}", "ExecStartPost": "{0}"}
    text = (ROOT / "deploy" / unit).read_text().replace("\\\n", " ").replace("$$", "$")
    settings = re.findall(r"^(\w+)=-?(.*)", text, re.MULTILINE)
    return f"(set -a; {'; '.join(templates[key].format(value) for key, value in settings if key in templates)})"


def publish(registry: TestRegistry, version: str, command: str) -> None:
    image = image_of(busybox_layer(), Cmd=["sh", "-c", command], Labels={"org.opencontainers.image.version": version})
    registry.push("wiki", "latest", image)


def install_clients(engine: Engine) -> None:
    install_cli_plugins(engine)
    install_plugin(engine)
