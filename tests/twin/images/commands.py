"""The commands of which histories consist."""

import dataclasses
from dataclasses import dataclass
from typing import Literal

from tests.twin.images.catalog import OTHER
from tests.twin.images.client import DEFAULT, OK, ImageClient, Outcome

By = Literal["name", "id", "digest", "platform id"]
"""How a command refers to an image: by a name, by the id that `docker images` shows for the name, by the digest of the
name's index or manifest, which buildx prints as the id, or by the id that `docker image inspect` shows for the name's
platform OTHER."""
NO_IMAGE = "sha256:" + "0" * 64


def reference(client: ImageClient, name: str, by: By) -> str:
    """Return the text with which a user of this daemon refers to the image of a name."""
    match by:
        case "name":
            return name
        case "id":
            return client.ids().get(name, NO_IMAGE)
        case "digest":
            image = client.inspect(name) or {"Id": NO_IMAGE}
            return str(image.get("Descriptor", {}).get("digest", image["Id"]))
        case "platform id":
            return str((client.inspect(name, OTHER) or {"Id": NO_IMAGE})["Id"])


@dataclass(frozen=True, repr=False)
class Command:
    def apply(self, client: ImageClient) -> Outcome:
        raise NotImplementedError

    def __repr__(self) -> str:
        """Leave out the defaults, and name only the fields that have one."""
        words = []
        for field in dataclasses.fields(self):
            value = getattr(self, field.name)
            if field.default is dataclasses.MISSING:
                words.append(repr(value))
            elif value != field.default:
                words.append(f"{field.name}={value!r}")
        return f"{type(self).__name__}({', '.join(words)})"


@dataclass(frozen=True, repr=False)
class Pull(Command):
    """Pull a name that the registry has given to a document. With `by_digest`, pull the digest and tag it."""

    name: str
    document: str
    platform: str = DEFAULT
    by_digest: bool = False

    def apply(self, client: ImageClient) -> Outcome:
        client.publish(self.name, self.document)
        if not self.by_digest:
            return client.pull(self.name, self.platform)
        pinned = f"{self.name.partition(':')[0]}@{client.catalog.documents[self.document]['digest']}"
        outcome = client.pull(pinned, self.platform)
        return client.tag(pinned, self.name) if outcome["status"] == OK else outcome


@dataclass(frozen=True, repr=False)
class Load(Command):
    """Load one archive, which has a document for each of its names."""

    documents: dict[str, str]
    platform: str = DEFAULT

    def apply(self, client: ImageClient) -> Outcome:
        return client.load(self.documents, self.platform)


@dataclass(frozen=True, repr=False)
class Tag(Command):
    name: str
    new_name: str
    by: By = "name"

    def apply(self, client: ImageClient) -> Outcome:
        return client.tag(reference(client, self.name, self.by), self.new_name)


@dataclass(frozen=True, repr=False)
class Rescue(Command):
    """Give `name` to the image of the name `successor`. Then tag the id that `name` had as `new_name`."""

    name: str
    new_name: str
    successor: str

    def apply(self, client: ImageClient) -> Outcome:
        image_id = reference(client, self.name, "id")
        outcome = client.tag(self.successor, self.name)
        return client.tag(image_id, self.new_name) if outcome["status"] == OK else outcome


@dataclass(frozen=True, repr=False)
class Build(Command):
    """Add a file to the image `name`."""

    name: str
    new_name: str
    file: str
    platform: str = DEFAULT
    buildkit: bool = False

    def apply(self, client: ImageClient) -> Outcome:
        return client.build(self.name, self.new_name, self.platform, self.file, buildkit=self.buildkit)


@dataclass(frozen=True, repr=False)
class Commit(Command):
    """Add a file to a container of the image `name`."""

    name: str
    new_name: str
    file: str
    platform: str = DEFAULT

    def apply(self, client: ImageClient) -> Outcome:
        return client.run(self.name, self.platform, commit_as=self.new_name, file=self.file)


@dataclass(frozen=True, repr=False)
class Run(Command):
    name: str
    platform: str = DEFAULT
    by: By = "name"

    def apply(self, client: ImageClient) -> Outcome:
        return client.run(reference(client, self.name, self.by), self.platform)


@dataclass(frozen=True, repr=False)
class Save(Command):
    name: str
    platform: str = DEFAULT
    by: By = "name"

    def apply(self, client: ImageClient) -> Outcome:
        return client.save(reference(client, self.name, self.by), self.platform)


@dataclass(frozen=True, repr=False)
class Push(Command):
    name: str
    platform: str = DEFAULT

    def apply(self, client: ImageClient) -> Outcome:
        return client.push(self.name, self.platform)


@dataclass(frozen=True, repr=False)
class Remove(Command):
    name: str
    platform: str = DEFAULT
    by: By = "name"
    force: bool = False

    def apply(self, client: ImageClient) -> Outcome:
        return client.remove(reference(client, self.name, self.by), self.platform, force=self.force)


@dataclass(frozen=True, repr=False)
class RemoveNameless(Command):
    """Remove each row of `docker images --all` that has no name, by its id and without force."""

    def apply(self, client: ImageClient) -> Outcome:
        for row in client.rows():
            if not row["RepoTags"]:
                client.remove(row["Id"])
        return {"status": OK}


@dataclass(frozen=True, repr=False)
class Prune(Command):
    everything: bool = False

    def apply(self, client: ImageClient) -> Outcome:
        return client.prune(everything=self.everything)


Removal = Remove | RemoveNameless | Prune


@dataclass(frozen=True, repr=False)
class Undone(Command):
    """A removal and its `docker undo`. Only the engine gets them, and must then have what it had before.

    Attributes:
        after_push: Push all names first. A prune then keeps none of their layers, and the undo pulls them.
    """

    removal: Removal
    after_push: bool = False

    def apply(self, client: ImageClient) -> Outcome:
        client.daemon.post("/undo/forget?all=1")  # All removals of one client within seconds count as one.
        self.removal.apply(client)
        return client.undo() if client.daemon.json("/undo") else {"status": OK}
