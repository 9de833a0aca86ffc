"""What the names of one daemon have, found with few requests, because the judge asks after each command."""

from collections.abc import Mapping
from typing import NamedTuple

from tests.twin.images.client import ImageClient, Outcome
from tests.twin.images.registry import ADDRESS

NEW = "new"
"""Stands for a document that a daemon has written."""


class Name(NamedTuple):
    """What a name has in one daemon.

    Attributes:
        id: The id that `docker images` shows.
        target: The digest of its index or manifest, or else the id.
        document: The name of `target` in the catalog, or NEW.
        saved: The outcome of a save.
        images: See `ImageClient.images`.
    """

    id: str
    target: str
    document: str
    saved: Outcome
    images: dict[str, str]

    @property
    def manifests(self) -> list[str]:
        return list(self.saved.get("manifests", ()))


def observe_names(client: ImageClient, known: Mapping[str, Name], *, is_peer: bool) -> dict[str, Name]:
    """Return the state of each name.

    Args:
        client: The daemon.
        known: An earlier result. The images of a name are looked up again only if something else has changed.
        is_peer: For an index, take the available manifests in place of a save, which dockerd often refuses.
    """
    labels, names = client.catalog.labels, {}
    for row in client.rows(with_manifests=is_peer):
        for name in (tag.removeprefix(f"{ADDRESS}/") for tag in row["RepoTags"]):
            image = row if is_peer else client.inspect(name) or row  # The engine has one row for all names of an id.
            target = image.get("Descriptor", {}).get("digest", image["Id"])
            document = labels.get(target, NEW)
            if is_peer and document != NEW:
                available = (labels[manifest["ID"]] for manifest in row.get("Manifests") or () if manifest["Available"])
                saved: Outcome = {"manifests": sorted(available)}
            else:
                saved = client.save(name)
            state = (row["Id"], target, document, saved)
            is_unchanged = name in known and known[name][:-1] == state
            names[name] = known[name] if is_unchanged else Name(*state, client.images(name))
    return dict(sorted(names.items()))
