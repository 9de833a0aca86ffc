"""An undo that has to pull a tag again restores the platforms and attestations that it had, and no others."""

import json
from collections.abc import Iterator

import pytest

from engine.aggregates.values.image.descriptor import OCI_INDEX
from tests.e2e.undo.conftest import ANY_DISK, undo_flag
from tests.support.engine import Engine, running_engine
from tests.support.images import OTHER_PLATFORM, PLATFORM, digest, layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.parts.indexes import attestation_entry, attestation_of, on
from tests.support.servers.registry import TestRegistry, running_registry

pytestmark = pytest.mark.root
PLATFORMS = (PLATFORM, OTHER_PLATFORM, "linux/s390x")
IMAGES = {platform: on(platform.partition("/")[2], layer_of({"a": platform.encode()})) for platform in PLATFORMS}


class Host:
    """An engine without room for removed images, and a registry with the tag `name`, which has PLATFORMS."""

    def __init__(self, engine: Engine, registry: TestRegistry) -> None:
        self.engine = engine
        self.registry = registry
        self.name = f"{registry.address}/multi:1"

    def publish(self) -> None:
        """Push an index with IMAGES, each with an attestation."""
        entries, attestations = [], []
        for platform, image in IMAGES.items():
            self.registry.push("multi", "part", image)
            self.registry.push("multi", "part", attestation_of(image))
            descriptor = {"mediaType": image.media_type, "digest": digest(image.manifest), "size": len(image.manifest)}
            entries.append(descriptor | {"platform": {"os": "linux", "architecture": platform.partition("/")[2]}})
            attestations.append(attestation_entry(image))
        index = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [*entries, *attestations]}
        self.registry.push_manifest("multi", "1", json.dumps(index).encode(), OCI_INDEX)

    def pull(self, *platforms: str) -> None:
        for platform in platforms:
            self.engine.cli("pull", f"--platform={platform}", self.name)

    def load_instead(self) -> None:
        """Replace the tag with a copy from an archive, of which the engine knows no registry."""
        status, archive = self.engine.request("GET", f"/images/get?names={self.name}")
        assert status == 200
        self.prune()
        self.engine.post("/undo/forget?all=1")
        assert self.engine.request("POST", "/images/load", archive)[0] == 200

    def prune(self) -> None:
        self.engine.cli("image", "prune", "--all", "--force")

    def undo(self, query: str = "") -> list[str]:
        """Return the warnings."""
        return list(self.engine.post(f"/undo/restore?{query}")["Warnings"] or ())

    def available(self) -> list[bool]:
        """Return whether the tag has each image of its index, and then whether it has each attestation."""
        inspected = self.engine.json(f"/images/{self.name}/json?manifests=1")
        return [manifest["Available"] for manifest in inspected["Manifests"]]


@pytest.fixture(scope="module")
def shared_host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    folder = tmp_path_factory.mktemp("platforms")
    with (
        running_engine(undo_flag(folder, {**ANY_DISK, "min-free-for-images": "100%"})) as engine,
        standing_in(engine.name),
        running_registry(folder / "registry") as registry,
    ):
        yield Host(engine, registry)


@pytest.fixture
def host(shared_host: Host) -> Host:
    shared_host.prune()
    shared_host.engine.post("/undo/forget?all=1")
    shared_host.publish()
    return shared_host


def test_an_image_that_is_pulled_again_gets_only_the_attestations_that_it_had(host: Host) -> None:
    """The host's image came with another tag, and so without the attestation that the index has for it."""
    host.registry.push("single", "1", IMAGES[PLATFORM])
    host.pull(OTHER_PLATFORM)
    host.engine.cli("pull", f"{host.registry.address}/single:1")
    assert host.available() == [True, True, False, False, True, False]
    host.prune()
    assert host.undo() == []
    assert host.available() == [True, True, False, False, True, False]


def test_platforms_that_were_pushed_alone_get_their_attestations_back(host: Host) -> None:
    """Their own digests lead to no attestation, and the index is already back with another platform."""
    host.pull(*reversed(PLATFORMS))
    for platform in PLATFORMS[1:]:
        host.engine.cli("push", f"--platform={platform}", host.name)
    host.prune()
    assert host.undo() == []
    assert host.available() == [True] * 6


def test_a_dry_run_does_not_report_that_a_pull_has_failed(host: Host) -> None:
    host.pull(PLATFORM)
    host.engine.cli("rmi", host.name)
    assert host.undo("dry-run=1") == [f"image {host.name} would be pulled from its registry"]


@pytest.mark.parametrize("origin", ["pulled", "pushed"])
def test_all_platforms_of_a_tag_are_pulled_again(host: Host, origin: str) -> None:
    host.pull(*PLATFORMS)
    if origin == "pushed":
        host.load_instead()
        host.engine.cli("push", host.name)
    host.engine.cli("rmi", host.name)
    assert host.undo(f"name={host.name}") == []
    assert host.available() == [True] * 6


def test_a_platform_that_no_registry_has_had_is_named_as_missing(host: Host) -> None:
    host.pull(PLATFORM, OTHER_PLATFORM)
    host.load_instead()
    host.pull(PLATFORM)
    host.engine.cli("rmi", host.name)
    (warning,) = host.undo(f"name={host.name}")
    assert warning.startswith(f"{host.name} comes back without its platform {OTHER_PLATFORM}: less than 100%")
