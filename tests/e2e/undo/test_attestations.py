"""An undo that has to pull an image restores the attestations that it had, and no others."""

from __future__ import annotations

from pathlib import Path

import pytest

from engine.aggregates.values.image.descriptor import OCI_INDEX
from tests.e2e.undo.conftest import ANY_DISK, undo_flag
from tests.support.engine import running_engine
from tests.support.images import OTHER_PLATFORM
from tests.support.network.neighbour_host import standing_in
from tests.support.parts.indexes import ATTESTATIONS, FOREIGN, NAME, NATIVE, attested_index
from tests.support.served_engine import MemoryRegistry
from tests.support.servers.registry import running_registry

pytestmark = pytest.mark.root


def test_an_image_that_is_pulled_again_gets_only_the_attestations_that_it_had(tmp_path: Path) -> None:
    """The host's image came with another tag, and so without the attestation that the index has for it."""
    memory = MemoryRegistry()
    _, index = memory.manifests[f"{NAME}:{attested_index(memory)}"]
    with (
        running_engine(undo_flag(tmp_path, ANY_DISK)) as engine,
        standing_in(engine.name),
        running_registry(tmp_path / "registry") as registry,
    ):
        for image in (NATIVE, FOREIGN, *ATTESTATIONS.values()):
            registry.push("multi", "part", image)
        registry.push_manifest("multi", "1", index, OCI_INDEX)
        registry.push("single", "1", NATIVE)
        multi = f"{registry.address}/multi:1"

        def available() -> list[bool]:
            inspected = engine.json(f"/images/{multi}/json?manifests=1")
            return [manifest["Available"] for manifest in inspected["Manifests"]]

        engine.cli("pull", f"--platform={OTHER_PLATFORM}", multi)
        engine.cli("pull", f"{registry.address}/single:1")
        assert available() == [True, True, False, True]
        engine.cli("image", "prune", "--all", "--force")
        engine.post("/undo/restore")
        assert available() == [True, True, False, True]
