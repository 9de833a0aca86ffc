"""Base images in a registry: their layers are fetched only when needed, and belong to the build cache."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.audit import TRASH, settled_without_leaks
from tests.support.builds.buildx import build
from tests.support.builds.classic import write
from tests.support.builds.outputs import forget
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine
from tests.support.images import TestImage, busybox_layer, image_of, layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import TestRegistry, running_registry, tool

pytestmark = pytest.mark.root
STAGES = """FROM {0}/tools AS make
RUN cat /proc/sys/kernel/random/uuid > /made
FROM {0}/runtime
COPY --from=make /made /
COPY --from={0}/tools /tools /
"""


@pytest.fixture
def registry(engine: Engine, tmp_path: Path) -> Iterator[TestRegistry]:
    install_buildx(engine)
    with standing_in(engine.name), running_registry(tmp_path / "registry") as running:
        yield running


def publish(registry: TestRegistry, name: str) -> TestImage:
    image = image_of(busybox_layer(), layer_of({name: os.urandom(1000)}))
    registry.push(name, "latest", image)
    return image


def delete_top_layer(registry: TestRegistry, name: str, image: TestImage) -> None:
    """Make each attempt to fetch the image's files fail."""
    layer = json.loads(image.manifest)["layers"][-1]["digest"]
    assert registry.request("DELETE", f"/v2/{name}/blobs/{layer}").status == 202


def is_stored(engine: Engine, image: TestImage) -> bool:
    return engine.request("GET", f"/images/{image.image_id}/json")[0] == 200


def test_a_cached_build_fetches_only_the_base_of_its_result(
    engine: Engine, tmp_path: Path, registry: TestRegistry
) -> None:
    tools, runtime = publish(registry, "tools"), publish(registry, "runtime")
    folder = write(tmp_path / "context", {"Dockerfile": STAGES.format(registry.address)})
    name = f"{registry.address}/app"
    options = ("-t", name, "--push", f"--cache-to=type=registry,ref={name}:cache,mode=max")
    build(engine, folder, *options)
    made = engine.out("run", "--rm", name, "cat", "/made")
    forget(engine, name)
    delete_top_layer(registry, "tools", tools)
    build(engine, folder, *options, f"--cache-from={name}:cache")
    assert engine.out("run", "--rm", name, "cat", "/made") == made
    assert (is_stored(engine, tools), is_stored(engine, runtime)) == (False, True)
    forget(engine, name)
    settled_without_leaks(engine, besides=TRASH)


def test_layers_that_cannot_be_fetched_are_an_error_of_their_from(
    engine: Engine, tmp_path: Path, registry: TestRegistry
) -> None:
    delete_top_layer(registry, "tools", publish(registry, "tools"))
    folder = write(tmp_path / "context", {"Dockerfile": f"FROM {registry.address}/tools\nRUN true\n"})
    assert ">>> FROM" in build(engine, folder, check=False)


def test_a_check_fetches_no_layer(engine: Engine, tmp_path: Path, registry: TestRegistry) -> None:
    tools = publish(registry, "tools")
    delete_top_layer(registry, "tools", tools)
    folder = write(tmp_path / "context", {"Dockerfile": f"FROM {registry.address}/tools\nRUN true\n"})
    command = (tool("docker"), "build", "--print=lint", str(folder))  # `--check`, also for older versions of buildx
    subprocess.run(command, env={**engine.environment, "BUILDX_EXPERIMENTAL": "1"}, check=True)
    assert not is_stored(engine, tools)


@pytest.mark.slow
def test_a_step_stays_cached_after_its_base_image_is_removed(
    engine: Engine, tmp_path: Path, registry: TestRegistry
) -> None:
    tools = publish(registry, "tools")
    dockerfile = f"FROM {registry.address}/tools\nRUN cat /proc/sys/kernel/random/uuid > /made\n"
    folder = write(tmp_path / "context", {"Dockerfile": dockerfile})
    build(engine, folder, "-o", f"{tmp_path}/first")
    engine.cli("rmi", tools.image_id)
    build(engine, folder, "-o", f"{tmp_path}/second")
    assert (tmp_path / "first/made").read_text() == (tmp_path / "second/made").read_text()


def test_a_push_mounts_the_layers_of_the_base(engine: Engine, tmp_path: Path, registry: TestRegistry) -> None:
    publish(registry, "runtime")
    name = f"{registry.address}/mounted"
    build(engine, write(tmp_path / "context", {"Dockerfile": f"FROM {registry.address}/runtime\nENV A=1"}), "-t", name)
    assert engine.out("push", name).count("Mounted from runtime") == 2


def test_a_prune_of_the_cache_removes_the_bases_that_only_builds_have_fetched(
    engine: Engine, tmp_path: Path, registry: TestRegistry
) -> None:
    tools, runtime = publish(registry, "tools"), publish(registry, "runtime")
    build(engine, write(tmp_path / "context", {"Dockerfile": STAGES.format(registry.address)}), "-t", "app")
    sizes = {record["Description"]: record["Size"] for record in engine.json("/v1.44/system/df")["BuildCache"]}
    assert sizes[f"pulled from {registry.address}/tools:latest"] > 2000, "unpacked and as a blob"
    engine.post("/build/prune")
    assert (is_stored(engine, tools), is_stored(engine, runtime)) == (False, True), "the second is in an image"
    engine.cli("run", "--rm", "--detach", "--name", "user", runtime.image_id, "sleep", "1000")
    engine.post("/build/prune?all=1")
    assert (is_stored(engine, tools), is_stored(engine, runtime)) == (False, True), "a container uses the second"
    engine.cli("pull", f"{registry.address}/runtime")
    engine.cli("kill", "user")
    engine.wait_for(lambda: engine.request("GET", "/containers/user/json")[0] == 404)
    engine.post("/build/prune?all=1")
    assert is_stored(engine, runtime), "the user has pulled it"
    engine.cli("run", "--rm", "app", "cat", "/made")


def test_a_prune_of_dangling_images_leaves_the_bases_of_builds_alone(
    engine: Engine, tmp_path: Path, registry: TestRegistry
) -> None:
    tools, _ = publish(registry, "tools"), publish(registry, "runtime")
    build(engine, write(tmp_path / "context", {"Dockerfile": STAGES.format(registry.address)}), "-t", "app")
    assert tools.image_id not in engine.out("images", "--quiet", "--no-trunc", "--filter=dangling=true")
    engine.cli("image", "prune", "--force")
    assert is_stored(engine, tools)


def publish_platforms(registry: TestRegistry, name: str, release: bytes) -> None:
    images = {}
    for architecture in ("amd64", "arm64"):
        image = image_of(layer_of({"release": release}))
        image.config = json.dumps(json.loads(image.config) | {"architecture": architecture}).encode()
        images[f"linux/{architecture}"] = image.build()
    registry.push_index(name, "latest", images)


def test_all_platforms_of_a_build_get_the_release_of_the_local_base(
    engine: Engine, tmp_path: Path, registry: TestRegistry
) -> None:
    publish_platforms(registry, "moving", b"pulled")
    engine.cli("pull", "--platform=linux/amd64", f"{registry.address}/moving")
    publish_platforms(registry, "moving", b"newer")
    folder = write(tmp_path / "context", {"Dockerfile": f"FROM {registry.address}/moving"})

    def releases(name: str, *options: str) -> list[str]:
        build(engine, folder, "--platform=linux/amd64,linux/arm64", "-o", str(tmp_path / name), *options)
        return [path.read_text() for path in (tmp_path / name).glob("*/release")]

    assert releases("first") == releases("second") == ["pulled", "pulled"]
    assert releases("with-pull", "--pull") == ["newer", "newer"]


def test_an_id_keeps_all_platforms_after_its_tag_was_pushed_with_another_index(
    engine: Engine, tmp_path: Path, registry: TestRegistry
) -> None:
    publish_platforms(registry, "both", b"base")
    folder = write(tmp_path / "context", {"Dockerfile": f"FROM {registry.address}/both\nLABEL a=b"})
    name = f"{registry.address}/twice"
    for _ in range(2):  # The provenance differs, and with it the index.
        build(engine, folder, "--platform=linux/amd64,linux/arm64", "--provenance=true", "-t", name, "--push")
    assert len(engine.json(f"/images/{name}/json")["RepoDigests"]) == 2
    engine.cli("tag", engine.out("images", "--quiet", name), f"{name}:copy")
    engine.cli("push", f"{name}:copy")
    accept = {"Accept": "application/vnd.oci.image.index.v1+json"}
    copy, original = (registry.read(f"/v2/twice/manifests/{tag}", **accept) for tag in ("copy", "latest"))
    assert copy == original


@pytest.mark.parametrize("way", ["remote base", "pinned base", "local base", "retagged base", "copy", "commit"])
def test_an_image_inherits_the_blobs_that_came_with_the_name_of_its_base(
    engine: Engine, tmp_path: Path, registry: TestRegistry, way: str
) -> None:
    layer = layer_of({"file": os.urandom(100)})
    honest = image_of(layer, oci=True)
    digest = registry.push("base", "latest", honest)
    registry.push("other", "latest", image_of(layer, oci=True, compress="zstd"))
    base, other, app = (f"{registry.address}/{name}" for name in ("base", "other", "app"))
    engine.cli("pull", other)
    if way == "pinned base":
        base += f"@{digest}"
    elif way == "retagged base":  # The name's new repository has only the digest of the other blobs.
        engine.cli("pull", base)
        engine.cli("tag", base, f"{other}:retagged")
        base = f"{other}:retagged"
    elif way != "remote base":
        engine.cli("pull", base)
    if way == "commit":
        container = engine.out("create", base)
        engine.cli("commit", container, app)
        engine.cli("rm", container)
    else:
        step = f"COPY --from={other} /file /copy" if way == "copy" else "WORKDIR /app"
        build(engine, write(tmp_path / "context", {"Dockerfile": f"FROM {base}\n{step}\n"}), "-t", app)
    engine.cli("push", app)
    pushed = json.loads(registry.read("/v2/app/manifests/latest", Accept=honest.media_type))
    engine.cli("rmi", app)
    engine.cli("rmi", "--force", honest.image_id)
    assert pushed["layers"][0]["digest"] in honest.blobs
