"""Draws histories. Each has its own seed, because Hypothesis would spend many of its examples on near copies."""

import dataclasses
import random
from collections.abc import Callable, Collection, Iterator, Mapping

from tests.twin.images.catalog import HOST, HOSTILE, INDEXES, LEGACY, MANIFESTS, OTHER, V6, V7
from tests.twin.images.client import DEFAULT
from tests.twin.images.commands import (
    Build,
    By,
    Command,
    Commit,
    Load,
    Prune,
    Pull,
    Push,
    Removal,
    Remove,
    RemoveNameless,
    Rescue,
    Run,
    Save,
    Tag,
    Undone,
)

LENGTH = 14
NAMES = ("a:1", "a:2", "b:1", "c:1")
_FORMS: tuple[By, ...] = ("name", "name", "id", "digest")
_RELATIVES = (
    ("attested", "attested.again"),
    ("attested", "pair"),
    ("pair", "pair.zstd"),
    ("pair", "pair.next"),
    ("variants", "v6"),
    ("variants", "foreign"),
    ("host-1", "host-1.zstd"),
)
"""Documents that share an image in an everyday way. Each history has two such."""
_OFFERED = {"variants": (DEFAULT, OTHER, V7, V6), "foreign": (OTHER, V7), "other-1": (OTHER,), "v6": (V7,)}
"""The platforms with which a document is pulled, if they are not that of the host and OTHER."""


class RandomHistory:
    """Yields commands. Each must be applied before the next is drawn, because most of them use an existing name.

    Args:
        existing_names: Returns the names that exist now, each with the platforms that it has.
        has_undo: Also draw `Undone`.

    Attributes:
        commands: Those that were yielded.
    """

    def __init__(
        self, seed: int, existing_names: Callable[[], Mapping[str, Collection[str]]], *, has_undo: bool = True
    ) -> None:
        self._random = random.Random(seed)
        self._existing_names = existing_names
        self._has_undo = has_undo
        self.commands: list[Command] = []
        # With few documents, they meet again under other names and with other platforms.
        self._documents = [*self._random.choice(_RELATIVES), *map(self._random.choice, (INDEXES, MANIFESTS))]
        if self._random.random() < 0.3:
            self._documents.append(self._random.choice(HOSTILE))

    def __iter__(self) -> Iterator[Command]:
        while len(self.commands) < LENGTH:
            for command in self._draw():
                self.commands.append(command)
                yield command

    def last_removal(self) -> Iterator[Command]:
        """Yield one more removal, if a name is left."""
        if names := self._existing_names():
            self.commands.append(self._removal(self._random.choice(list(names)), DEFAULT))
            yield self.commands[-1]

    def _draw(self) -> list[Command]:
        choice = self._random.choice
        names = self._existing_names()
        if not names or self._random.random() < (0.6 if len(self.commands) < 3 else 0.2):
            return self._arrival(list(names))
        name, new_name, file = choice(list(names)), choice(NAMES), f"file-{len(self.commands)}"
        present = choice([*names[name], *([DEFAULT] if HOST in names[name] else [])] or [DEFAULT])
        any_platform = choice((DEFAULT, DEFAULT, OTHER, OTHER, OTHER, HOST, V7, V6))
        platform, by = choice((present, present, any_platform)), choice(_FORMS)
        # For another platform, dockerd's classic builder takes the layers of the host's image.
        buildkit = present not in (DEFAULT, HOST) or self._random.random() < 0.5
        pulls = [command for command in self.commands if isinstance(command, Pull)]
        weighted: list[tuple[int, Command | None]] = [
            (3, dataclasses.replace(choice(pulls), platform=any_platform) if pulls else None),
            (3, Tag(name, new_name, by)),
            (1, Rescue(name, new_name, choice(list(names)))),
            (5, self._removal(name, platform)),
            (2, Undone(self._removal(name, platform), self._random.random() < 0.5) if self._has_undo else None),
            (3, Push(name, platform)),
            (2, Save(name, platform, by)),
            (3, Run(name, platform, by)),
            (1, Build(name, new_name, file, present, buildkit)),
            (2, Commit(name, new_name, file, platform)),
        ]
        command = choice([command for weight, command in weighted if command for _ in range(weight)])
        is_followed_by_prune = isinstance(command, Push | Tag) and self._random.random() < 0.25
        return [command, Prune()] if is_followed_by_prune else [command]

    def _arrival(self, names: list[str]) -> list[Command]:
        """Return a load, or pulls of some platforms of one document. Most of them get a name that is free."""
        choice = self._random.choice
        name, document = choice([*NAMES, *sorted(set(NAMES) - set(names)) * 2]), choice(self._documents)
        is_for_host = document in (*MANIFESTS, "attested.host", "two-for-host")
        offered = _OFFERED.get(document, (DEFAULT,) if is_for_host else (DEFAULT, OTHER))
        match choice(("pull",) * 10 + ("load",) * 4 + ("load two", "load two", "load a platform", "load legacy")):
            case "pull":
                platforms = self._random.sample(offered, min(len(offered), choice((1, 1, 2, 2, 4))))
                by_digest = self._random.random() < 0.15
                return [Pull(name, document, platform, by_digest) for platform in platforms]
            case "load":
                return [Load({name: document})]
            case "load two":
                return [Load({choice(NAMES): choice(self._documents), name: document})]
            case "load a platform":
                return [Load({name: document}, choice(offered) or HOST)]
            case _:
                return [Load({name: LEGACY})]

    def _removal(self, name: str, platform: str) -> Removal:
        choice = self._random.choice
        whole = Remove(name, by=choice((*_FORMS, "platform id")), force=self._random.random() < 0.4)
        part = Remove(name, platform or choice((OTHER, HOST)), force=self._random.random() < 0.9)
        prune = Prune(everything=self._random.random() < 0.25)
        return choice((whole, whole, whole, whole, part, part, prune, prune, RemoveNameless()))
