"""What a Compose service keeps when it is updated."""

from pathlib import Path

import pytest

from tests.support.clients.compose import Project, install_plugin
from tests.support.engine import Engine

pytestmark = [pytest.mark.root, pytest.mark.slow]

SHOP = """
services:
  db: {{image: busybox, command: sleep 1000, stop_grace_period: 0s, volumes: ["data:/data"], labels: {db_labels}}}
  web: {{image: busybox, command: sleep 1000, stop_grace_period: 0s, depends_on: [db]}}
volumes:
  data:
"""


def test_an_update_without_dependencies_keeps_the_order_of_starts(engine: Engine, tmp_path: Path) -> None:
    install_plugin(engine)
    compose = Project(engine, tmp_path).write(compose=SHOP.format(db_labels={}))
    compose("up", "-d")
    before = engine.json("/containers/shop-web-1/json")
    compose("up", "-d", "--no-deps", "--force-recreate", "web")
    after = engine.json("/containers/shop-web-1/json")
    assert after["Id"] != before["Id"]
    assert after["Config"]["Labels"]["com.docker.compose.depends_on"].startswith("db:service_started")


def test_a_service_protects_an_existing_volume_and_can_still_be_updated(engine: Engine, tmp_path: Path) -> None:
    install_plugin(engine)
    compose = Project(engine, tmp_path).write(compose=SHOP.format(db_labels={}))
    compose("up", "-d")
    compose("exec", "db", "sh", "-c", "echo orders > /data/orders")
    compose.write(compose=SHOP.format(db_labels={"ishmael.keep": "true"}))
    compose("up", "-d")
    compose("up", "-d", "--force-recreate")
    assert "protected by the label ishmael.keep of service shop/db" in compose.run("down", "-v").stderr
    compose.write(compose=SHOP.format(db_labels={}))
    compose("up", "-d")
    assert compose("exec", "db", "cat", "/data/orders") == "orders"
    compose("down", "-v")
    assert not engine.json("/volumes")["Volumes"]
