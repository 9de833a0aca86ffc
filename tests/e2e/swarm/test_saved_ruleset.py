"""A firewall that loads a saved ruleset on a host that is, or was, in a swarm."""

from pathlib import Path

import pytest

from tests.support.engine import running_engine
from tests.support.network.ban_list import load_with_ban_list

pytestmark = pytest.mark.root


@pytest.mark.slow
def test_a_saved_ruleset_does_not_keep_the_ports_of_a_swarm_that_was_left(tmp_path: Path) -> None:
    with running_engine() as engine:

        def ruleset() -> str:
            return engine.in_namespace("nft", "list", "ruleset").stdout

        engine.add_uplink()
        engine.cli("swarm", "init", "--advertise-addr", "192.0.2.2")
        options = ("--detach", "--no-resolve-image", "--init", "-p", "8080:80")
        engine.cli("service", "create", *options, "busybox", "sleep", "600")
        engine.wait_for(lambda: "ishmael_mesh" in ruleset())
        saved = tmp_path / "saved.nft"
        saved.write_text(engine.in_namespace("nft", "list", "table", "ip", "ishmael_mesh").stdout)
        engine.cli("swarm", "leave", "--force")
        engine.wait_for(lambda: "ishmael_mesh" not in ruleset())

        engine.in_namespace("nft", "-f", str(saved))
        engine.wait_for(lambda: "ishmael_mesh" not in ruleset())


@pytest.mark.slow
def test_a_large_ban_list_does_not_hide_that_the_routing_mesh_was_flushed() -> None:
    with running_engine() as engine:

        def has_mesh() -> bool:
            return "8080" in engine.in_namespace("nft", "list", "ruleset", "ip").stdout

        engine.add_uplink()
        engine.cli("swarm", "init", "--advertise-addr", "192.0.2.2")
        engine.cli("service", "create", "--no-resolve-image", "--init", "-p", "8080:80", "busybox", "sleep", "600")
        engine.wait_for(has_mesh)
        load_with_ban_list(engine, "flush table ip ishmael_mesh")
        assert has_mesh()
