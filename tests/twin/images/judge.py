"""Gives both daemons the commands of a history, and compares what their names have.

A pattern cannot work out from a history whether two names share an id or content. So the judge finds such conditions,
and puts them into the topic, in brackets, after the document of the catalog to which the name refers:

    images.Remove[pair][shared id].status          the outcome of a command
    images.names.a:1                               whether a name exists
    images.names.a:1[pair].manifests.other-1       whether it has a manifest; the value says why (origins.py)
    images.names.a:1[pair].linux/arm64             its image for a platform

Topics with the key OBJECTS compare the engine with itself, and no pattern can accept their differences. The expected
value is then shown as dockerd's.
"""

import itertools
import json
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from tests.support.engine import Daemon
from tests.twin.differences import ABSENT, OBJECTS
from tests.twin.images.catalog import HOST, HOSTILE, OLDER_VARIANTS, PLATFORMS, SPARE, Catalog, children
from tests.twin.images.client import DEFAULT, OK, ImageClient, Outcome, full_name
from tests.twin.images.commands import (
    Build,
    Command,
    Commit,
    Load,
    Pull,
    Push,
    Removal,
    Remove,
    Rescue,
    Run,
    Save,
    Tag,
    Undone,
    reference,
)
from tests.twin.images.names import NEW, Name, observe_names
from tests.twin.images.origins import Origins
from tests.twin.images.registry import ADDRESS, Registry
from tests.twin.twins import DivergedError, Twins

SHARED_ID, UNLISTED, ONLY_FOREIGN = "shared id", "unlisted platform", "only foreign platforms"
_WithName = Tag | Rescue | Build | Commit | Run | Save | Push | Remove
_HISTORY_NUMBERS = itertools.count()


def _existence(name: Name | None) -> str:
    if name is None:
        return ABSENT
    return "with images" if name.images else "without images"


def _effect(before: Mapping[str, Name], after: Mapping[str, Name]) -> str:
    is_changed = any(name not in before or before[name].target != state.target for name, state in after.items())
    return "sets a name" if is_changed else "sets no name"


class Judge:
    """One history, which begins with two empty daemons."""

    def __init__(self, twins: Twins, registries: Mapping[Daemon, Registry]) -> None:
        self._twins = twins
        self._catalog = Catalog(f"history {next(_HISTORY_NUMBERS)}")
        self._clients = {daemon: ImageClient(daemon, registries[daemon], self._catalog) for daemon in registries}
        self._docker, self._ishmael = self._clients[twins.docker], self._clients[twins.ishmael]
        self._origins = Origins(self._catalog)
        self._dockers: dict[str, Name] = {}
        self._ishmaels: dict[str, Name] = {}
        self._checked_digests: set[tuple[str, str]] = set()
        self._both(lambda client: client.prune(everything=True))
        twins.clear()
        twins.forget_removals()

    def names(self) -> dict[str, Collection[str]]:
        """Return the names that exist, each with its platforms."""
        return {name: state.images for name, state in self._dockers.items()}

    def play(self, history: Iterable[Command]) -> None:
        """Compare each command, and at the end what each name saves and pushes.

        Raises:
            DivergedError: An accepted difference has ended the history.
            AssertionError: A difference is not on the list.
        """
        for command in history:
            self._do(command)
        self._ishmaels = {}  # So that their images are looked up again: other names may have changed them.
        self._observe()
        self._compare_names(())
        for name in self.names():
            self._check_attestations(name)
            self._do(Save(name))
            self._do(Push(name))

    def _both[T](self, action: Callable[[ImageClient], T]) -> tuple[T, T]:
        return self._twins.both(lambda daemon: action(self._clients[daemon]))

    def _do(self, command: Command) -> None:
        if isinstance(command, Load):
            self._remove_children(command.documents)
        elif isinstance(command, Build) and command.buildkit:
            self._empty_dockers_build_cache()
        self._twins.history.append(repr(command))
        self._twins.counts["commands"] += 1
        if isinstance(command, Undone):
            self._check_undo(command)
            return
        conditions = self._conditions(command)
        docker, ishmael = self._both(command.apply)
        topic = f"images.{type(command).__name__}" + "".join(f"[{condition}]" for condition in conditions)
        if isinstance(command, Push | Save | Run):
            self._compare_outcomes(topic, docker, ishmael)
        else:
            self._compare_change(command, topic, docker, ishmael)
        if not isinstance(command, Save | Run):
            self._check_rows()

    def _compare_change(self, command: Command, topic: str, docker: Outcome, ishmael: Outcome) -> None:
        """Compare the outcomes of a command that may have changed names, and then the names."""
        if isinstance(command, Pull) and docker["status"] == OK:
            self._complete_dockers_pull(command)
        elif isinstance(command, Load) and command.platform:
            self._collect_dockers_content()
        dockers_before, before = self._dockers, self._ishmaels
        self._observe()
        self._origins.note(command if docker["status"] == OK else None, self._dockers)
        has_shared_id = f"[{SHARED_ID}]" in topic
        if isinstance(command, Removal):
            self._check_removal(command, before)
        elif isinstance(command, Tag) and has_shared_id and ishmael["status"] == OK:
            self._check_image_alone(command, before)
        self._compare_outcomes(topic, docker, ishmael)
        has_failed = isinstance(command, Pull | Load) and OK not in (docker["status"], ishmael["status"])
        if has_failed:
            effects = (_effect(dockers_before, self._dockers), _effect(before, self._ishmaels))
            self._twins.compare(f"{topic}.failure", *effects)
        is_excused = has_failed or has_shared_id or (docker["status"] == OK) != (ishmael["status"] == OK)
        is_excused = is_excused or docker.get("image") != ishmael.get("image")
        self._compare_names(self._names_changed_by(command, before) if is_excused else ())

    def _observe(self) -> None:
        known = {self._docker: self._dockers, self._ishmael: self._ishmaels}
        self._dockers, self._ishmaels = self._both(
            lambda client: observe_names(client, known[client], is_peer=client is self._docker)
        )

    # -- beside dockerd ------------------------------------------------------------------------------------------------

    def _complete_dockers_pull(self, pull: Pull) -> None:
        """Give dockerd the layers that it has not fetched because it had unpacked them already.

        It could not save or push such an image, which says nothing about the engine.
        """
        manifest = self._catalog.manifests(pull.document, pull.platform or HOST)[:1]
        if manifest and manifest[0] not in self._docker.available(pull.name):
            self._docker.load({"layers:1": manifest[0]})
            self._docker.remove("layers:1")
            self._twins.counts["pulls of dockerd that lacked layers"] += 1

    def _collect_dockers_content(self) -> None:
        """Let dockerd delete now what it would delete at some later moment. The removal of an image waits for that."""
        self._docker.load({"spare:1": SPARE})
        self._docker.remove("spare:1")

    def _empty_dockers_build_cache(self) -> None:
        """Let dockerd's next build use its base's own layers, and not another compression that an earlier one used."""
        self._twins.docker.post("/build/prune?all=1")

    def _remove_children(self, names: Collection[str]) -> None:
        """Remove those of the names that have a parent in dockerd, before a load sets them.

        dockerd's load leaves the former image's parent on the name. An image can so become its own ancestor, and
        `rmi` then follows the parents for ever.
        """
        tags = {tag for row in self._docker.rows() if row["ParentId"] for tag in row["RepoTags"]}
        for name in names:
            if full_name(name) in tags:
                self._twins.counts["names with a parent removed before a load"] += 1
                self._do(Remove(name, force=True))

    def _conditions(self, command: Command) -> list[str]:
        """Return the facts about a command that patterns can depend on."""
        if isinstance(command, Pull):
            return [command.document]
        if isinstance(command, Load):
            return list(command.documents.values())
        if not isinstance(command, _WithName) or command.name not in self._dockers:
            return []
        document = self._dockers[command.name].document
        conditions = [document]
        images = self._dockers[command.name].images
        uses_default = isinstance(command, Run | Commit) and not command.platform
        is_removal_by_id = isinstance(command, Remove) and command.by == "id"
        if (uses_default or is_removal_by_id) and HOST not in images and len(images) > 1:
            conditions.append(ONLY_FOREIGN)
        if self._has_shared_id(command):
            conditions.append(SHARED_ID)
        if self._is_unlisted(document, getattr(command, "platform", DEFAULT)):
            conditions.append(UNLISTED)
        if isinstance(command, Remove) and command.by == "digest":
            conditions += ["other digests"] if self._has_digest_in_other_repository(command.name) else []
        return conditions

    def _has_shared_id(self, command: _WithName) -> bool:
        """Whether the command uses an id that stands for other names, or for less, than in dockerd."""
        by = "id" if isinstance(command, Rescue) else getattr(command, "by", "name")
        if by not in ("id", "platform id"):
            return False
        image_id, target = reference(self._ishmael, command.name, by), self._dockers[command.name].id
        others = [name for name in self._ishmaels if self._dockers[name].id != target]
        if self._has_digests_of_other_targets(image_id, command.name):
            return True
        if isinstance(command, Rescue):  # An image that has lost its name may be a platform of another one.
            images = (self._ishmael.inspect(name, platform) for name in others for platform in PLATFORMS)
            return any(image and image["Id"] == image_id for image in images)
        return by == "platform id" or any(self._ishmaels[name].id == image_id for name in others)

    def _has_digests_of_other_targets(self, image_id: str, name: str) -> bool:
        """Whether an earlier pull or push has left an image a repository digest that is not the name's target."""
        digests = (digest for row in self._ishmael.rows() if row["Id"] == image_id for digest in row["RepoDigests"])
        document = self._ishmaels[name].document
        return document != NEW and any(not digest.endswith(self._ishmaels[name].target) for digest in digests)

    def _has_digest_in_other_repository(self, name: str) -> bool:
        """Whether a name's image was pulled from or pushed to another repository, and still has that digest."""
        image_id, repository = self._ishmaels[name].id, full_name(name).rpartition(":")[0]
        digests = (digest for row in self._ishmael.rows() if row["Id"] == image_id for digest in row["RepoDigests"])
        return any(digest.partition("@")[0] != repository for digest in digests)

    def _is_unlisted(self, document: str, platform: str) -> bool:
        """Whether a platform can run older variants, and the document has no entry for it."""
        return platform in OLDER_VARIANTS and not self._catalog.lists(document, platform)

    def _lacks_layers(self, name: Name, platform: str) -> bool:
        """Whether dockerd shows an image of an index, and also that none of its manifests is available."""
        if platform not in name.images or not self._catalog.entries(name.document):
            return False
        return name.images[platform].partition("/")[0] not in (
            manifest.partition(".")[0] for manifest in name.manifests
        )

    def _names_changed_by(self, command: Command, before: Mapping[str, Name]) -> Collection[str]:
        """Return the names that a command may give or remove."""
        match command:
            case Pull():
                return [command.name]
            case Load():
                return command.documents
            case Tag() | Rescue() | Build() | Commit():
                return [command.new_name]
            case Remove(platform=platform) if platform:  # dockerd takes it from all names.
                return before
            case _:
                return [name for name in before if name not in self._dockers or name not in self._ishmaels]

    def _compare_outcomes(self, topic: str, docker: Outcome, ishmael: Outcome) -> None:
        """Compare what both have done. Why both have refused does not matter."""
        if docker["status"] == ishmael["status"] == OK:
            self._twins.compare(topic, docker, ishmael)
        elif OK in (docker["status"], ishmael["status"]):
            self._twins.compare(topic, {"status": docker["status"]}, {"status": ishmael["status"]})
        else:
            self._twins.counts["commands that both refused"] += 1

    def _compare_names(self, excused: Collection[str]) -> None:
        """Compare all names. Go on without those that have other content after an accepted difference.

        Args:
            excused: Those for which the command has had another outcome, which was accepted.
        """
        different = []
        for name in sorted({*self._dockers, *self._ishmaels}):
            docker, ishmael = self._dockers.get(name), self._ishmaels.get(name)
            if name in excused:
                is_same = (
                    docker and ishmael and (docker.document, docker.manifests) == (ishmael.document, ishmael.manifests)
                )
            else:
                is_same = self._compare_name(name, docker, ishmael)
            if not is_same:
                different.append(name)
        if different:
            self._twins.history.append(f"# The judge removes {', '.join(different)}.")
            self._twins.counts["names removed after a difference"] += len(different)
            self._both(lambda client: [client.remove(name, force=True) for name in different])
            self._observe()
            self._origins.note(None, self._dockers)
            self._expect("rmi", {"left": []}, {"left": [name for name in different if name in self._ishmaels]})
            self._compare_names(())

    def _compare_name(self, name: str, docker: Name | None, ishmael: Name | None) -> bool:
        """Compare what a name has. Return whether the history can go on with it."""
        if docker is None or ishmael is None:
            self._twins.compare(f"images.names.{name}", _existence(docker), _existence(ishmael))
            return False
        topic = f"images.names.{name}[{docker.document}]"
        manifests = [
            {manifest: self._origins.of(manifest, name, docker.document) for manifest in state.manifests}
            for state in (docker, ishmael)
        ]
        self._twins.compare(f"{topic}.manifests", *manifests)
        if docker.manifests != ishmael.manifests:
            return False
        is_same = True
        for platform in PLATFORMS:
            condition = f"[{UNLISTED}]" if self._is_unlisted(docker.document, platform) else ""
            dockers, ishmaels = (state.images.get(platform, ABSENT) for state in (docker, ishmael))
            remains = "[without layers]" if self._lacks_layers(docker, platform) else ""
            self._twins.compare(f"{topic}.{platform}{remains or condition}", dockers, ishmaels)
            is_same = is_same and (dockers == ishmaels or bool(condition))
        return is_same or docker.document in HOSTILE  # A stranger's name stays, to show what it does to the others.

    # -- the engine alone ----------------------------------------------------------------------------------------------

    def _expect(self, topic: str, expected: object, found: object) -> None:
        self._twins.compare(f"images.{topic}", {OBJECTS: expected}, {OBJECTS: found})
        if expected != found:  # Only a survey gets here.
            raise DivergedError(topic)

    def _check_removal(self, command: Removal, before: Mapping[str, Name]) -> None:
        """Check that the names that remain have lost nothing, and that an id has taken only its own names along."""
        spared = [name for name in before if name in self._ishmaels]
        if isinstance(command, Remove) and command.name in before:
            given = before[command.name]
            if command.platform:
                spared = [name for name in before if name != command.name]
            elif command.by == "id":
                spared = [name for name in before if name in spared or before[name].id != given.id]
        after = {name: self._ishmaels[name].saved for name in spared if name in self._ishmaels}
        self._expect("spared", {name: before[name].saved for name in spared}, after)

    def _check_image_alone(self, command: Tag, before: Mapping[str, Name]) -> None:
        """Check that a shared id has brought no image that its name did not have."""
        images = set(self._ishmaels[command.new_name].images.values())
        further = sorted(images - set(before[command.name].images.values()))
        self._expect("shared id", {"further images": []}, {"further images": further})

    def _check_attestations(self, name: str) -> None:
        """Check that a name shows only the attestations that came with its own index."""
        foreign = [index for index in self._ishmael.attesters(name) if index != self._ishmaels[name].document]
        self._twins.compare(f"images.attestations.{name}", {OBJECTS: {"foreign": []}}, {OBJECTS: {"foreign": foreign}})

    def _check_undo(self, command: Undone) -> None:
        def observe() -> dict[str, Any]:
            client = self._ishmael
            names = {name: {"images": client.images(name), "save": client.save(name)} for name in client.ids()}
            for name in names if command.after_push else ():
                names[name]["push"] = client.push(name)
            return names

        before = observe()
        outcome = command.apply(self._ishmael)
        self._expect("undo", {"status": OK, **before}, outcome | observe())

    def _check_rows(self) -> None:
        """Check that no platform of a name is listed as nameless, and that digests lead to what a registry has."""
        client = self._ishmael
        rows = client.rows()
        if nameless := {row["Id"] for row in rows if not row["RepoTags"] and not row["RepoDigests"]}:
            images = {
                f"{name} {platform}": client.inspect(name, platform)
                for name in self._ishmaels
                for platform in PLATFORMS
            }
            listed = [place for place, image in images.items() if image and image["Id"] in nameless]
            self._twins.compare("images.nameless", {OBJECTS: {"platforms": []}}, {OBJECTS: {"platforms": listed}})
        digests = {(name.removeprefix(f"{ADDRESS}/"), row["Id"]) for row in rows for name in row["RepoDigests"] or ()}
        new_digests, self._checked_digests = digests - self._checked_digests, digests
        for name, _ in sorted(new_digests):
            image = client.inspect(name)
            is_in_registry = image is not None and image["Id"] in self._configurations(name.partition("@")[2])
            found = "its image" if is_in_registry else "another image"
            self._twins.compare("images.digests", {OBJECTS: {name: "its image"}}, {OBJECTS: {name: found}})

    def _configurations(self, document_digest: str) -> list[str]:
        """Return the ids of the images that the engine's registry has under a digest."""
        blob = self._ishmael.registry.content.blobs.get(document_digest)
        document = json.loads(blob) if blob else {"manifests": []}
        if "manifests" not in document:
            return [document["config"]["digest"]]
        return [image_id for entry in children(document) for image_id in self._configurations(entry["digest"])]
