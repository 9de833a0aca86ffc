"""The names in an archive for `docker load` are limited, also where manifests multiply them."""

import json
from pathlib import Path

import pytest

from engine.aggregates.values.image.descriptor import OCI_MANIFEST
from engine.drivers.linux.storage.image.archive_index import Archive, find_images
from engine.lib.errors import Rejected
from tests.support.images import digest


def archive_of(folder: Path, tags: object, manifests: int) -> Archive:
    members = []

    def add(name: str, document: object) -> dict[str, object]:
        body = json.dumps(document).encode()
        (folder / name).write_bytes(body)
        members.append({"name": name, "file": str(folder / name), "digest": digest(body), "size": len(body)})
        return {"mediaType": OCI_MANIFEST, "digest": digest(body), "size": len(body)}

    config = add("config", {"rootfs": {}})
    entries = [add(f"m{number}", {"config": config, "layers": [], "x": number}) for number in range(manifests)]
    add("oci-layout", {})
    add("index.json", {"manifests": entries})
    add("manifest.json", [{"Config": "config", "RepoTags": tags}])
    return Archive(members)


def names(count: int) -> list[str]:
    return [f"a:{number}" for number in range(count)]


def test_an_image_may_have_a_thousand_names(tmp_path: Path) -> None:
    assert [len(image.references) for image in find_images(archive_of(tmp_path, names(1000), 2))] == [1000, 1000]


@pytest.mark.parametrize(("tags", "manifests"), [(names(5000), 1), (names(1000), 51), (5, 1), ([{"a": 1}], 1)])
def test_too_many_or_invalid_names_are_refused(tmp_path: Path, tags: object, manifests: int) -> None:
    with pytest.raises(Rejected, match=r"names for an image|RepoTags"):
        find_images(archive_of(tmp_path, tags, manifests))
