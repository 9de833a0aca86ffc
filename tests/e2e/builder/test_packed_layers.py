"""A build that finds everything in an imported cache unpacks nothing, and its image works all the same."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.audit import TRASH, settled_without_leaks
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine
from tests.support.images import busybox_layer, image_of, layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import running_registry

pytestmark = [pytest.mark.root, pytest.mark.slow]
STEPS = "RUN mkdir /data && cat /proc/sys/kernel/random/uuid > /data/marker\nRUN rm /etc/group\n"


def unpacked_markers(engine: Engine) -> set[Path]:
    """Return the copies of the files that the base image and the first step have."""
    trees = [*(engine.data_root / "layers").glob("*/diff"), *(engine.data_root / "builds").glob("*/diff")]
    return {(tree / name).resolve() for tree in trees for name in ("base", "data/marker") if (tree / name).exists()}


def remove_app(engine: Engine) -> None:
    engine.cli("rmi", "--force", "app")
    engine.forget()


@pytest.fixture
def marker(engine: Engine, tmp_path: Path) -> Iterator[str]:
    """Build the image `app` from an exported cache, and yield the content of its /data/marker."""
    install_buildx(engine)
    with standing_in(engine.name), running_registry(tmp_path / "registry") as registry:
        registry.push("base", "latest", image_of(layer_of({"base": tmp_path.name.encode()}), busybox_layer()))
        (tmp_path / "Dockerfile").write_text(f"FROM {registry.address}/base\n{STEPS}")
        engine.cli("build", "-t", "app", f"--cache-to={registry.address}/cache", str(tmp_path))
        content = engine.out("run", "--rm", "app", "cat", "/data/marker")
        size = engine.json("/images/app/json")["Size"]
        remove_app(engine)
        engine.post("/images/prune")
        engine.forget()
        engine.wait_for(lambda: engine.post("/build/prune?all=1") and not unpacked_markers(engine))
        engine.cli("build", "-t", "app", f"--cache-from={registry.address}/cache", str(tmp_path))
        assert engine.json("/images/app/json")["Size"] == size
        assert not unpacked_markers(engine)
        yield content
    settled_without_leaks(engine, besides=TRASH)


def test_a_volume_is_filled_from_a_packed_image_after_a_prune_and_a_restart(engine: Engine, marker: str) -> None:
    engine.post("/build/prune?all=1")
    engine.restart()
    assert (
        engine.out("run", "--rm", "-v", "/data", "app", "sh", "-c", "test ! -e /etc/group && cat /data/marker")
        == marker
    )


@pytest.mark.current_cli
def test_a_packed_image_can_be_mounted(engine: Engine, marker: str) -> None:
    assert (
        engine.out("run", "--rm", "--mount=type=image,src=app,dst=/app", "busybox", "cat", "/app/data/marker") == marker
    )


@pytest.mark.usefixtures("marker")
def test_a_pull_unpacks_the_base_image_that_a_build_has_left_packed(engine: Engine, tmp_path: Path) -> None:
    base = (tmp_path / "Dockerfile").read_text().split()[1]
    engine.cli("pull", base)
    assert [path.name for path in unpacked_markers(engine)] == ["base"]
    engine.cli("rmi", base)


def test_a_new_step_unpacks_the_cached_ones_once(engine: Engine, marker: str, tmp_path: Path) -> None:
    layers = engine.json("/images/app/json")["RootFS"]["Layers"]
    remove_app(engine)
    with (tmp_path / "Dockerfile").open("a") as dockerfile:
        dockerfile.write("RUN test ! -e /etc/group && cp /data/marker /copy\n")
    engine.cli("build", "-t", "app", str(tmp_path))
    assert engine.out("run", "--rm", "app", "cat", "/copy") == marker
    assert engine.json("/images/app/json")["RootFS"]["Layers"][:-1] == layers
    assert len(unpacked_markers(engine)) == 2
