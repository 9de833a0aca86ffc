"""`docker stack deploy` with a changed config or secret."""

import json
from pathlib import Path

import pytest

from tests.support.engine import Engine
from tests.support.swarm import running_hosts

pytestmark = [pytest.mark.root, pytest.mark.slow]


def test_new_content_rolls_out_with_the_service_and_goes_back_with_it(tmp_path: Path) -> None:
    def deploy(engine: Engine, setting: str, key: str = "one", labels: dict[str, str] | None = None) -> str:
        (tmp_path / "setting").write_text(setting)
        (tmp_path / "key").write_text(key)
        web = {
            "image": "busybox",
            "command": ["sh", "-c", "grep -q bad /setting && exit 1; trap exit TERM; sleep 999 & wait"],
            "configs": ["setting"],
            "secrets": ["key"],
            "deploy": {"update_config": {"failure_action": "rollback", "monitor": "2s"}},
        }
        files = {
            "configs": {"setting": {"file": "setting"}},
            "secrets": {"key": {"file": "key", "labels": labels or {}}},
        }
        (stack := tmp_path / "stack.yml").write_text(json.dumps({"version": "3.8", "services": {"web": web}, **files}))
        return engine.cli("stack", "deploy", "--resolve-image=never", "-c", str(stack), "shop", check=False).stderr

    def container_with(engine: Engine, content: str, state: str | None = None) -> str:
        def find() -> str:
            container = engine.out("ps", "-q")
            shown = engine.cli("exec", container, "cat", "/setting", "/run/secrets/key", check=False).stdout
            update = engine.json("/services/shop_web").get("UpdateStatus", {}).get("State")
            return container if (shown, update) == (content, state) else ""

        engine.wait_for(find)
        return find()

    with running_hosts(1) as hosts:
        engine = hosts[0]
        engine.load_busybox()
        hosts.make_swarm(1)
        deploy(engine, "first ")
        container_with(engine, "first one")
        deploy(engine, "second ")
        container_with(engine, "second one", "completed")
        deploy(engine, "bad ")
        container = container_with(engine, "second one", "rollback_completed")
        engine.cli("service", "scale", "--detach", "shop_web=1")
        assert container_with(engine, "second one") == container
        deploy(engine, "second ")
        assert container_with(engine, "second one") == container
        assert "unless the secret has the label ishmael.updatable=true" in deploy(engine, "second ", "new-password")
        deploy(engine, "second ", "new-password", {"ishmael.updatable": "true"})
        container_with(engine, "second new-password", "completed")
        assert not any(b"new-password" in path.read_bytes() for path in engine.data_root.glob("cluster/*.db*"))
