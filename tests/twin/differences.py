"""Finds the differences between two observations, and reads the list of accepted ones from differences.toml."""

import enum
import json
import math
import re
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

ABSENT = "<absent>"
"""Stands for the value of a key that only the other engine has."""
OBJECTS = "objects"
"""The key, in any observation, of the objects and the files of volumes that a daemon has (inventory.py)."""


class Difference(NamedTuple):
    """One value in which the engines differ.

    Attributes:
        at: The topic of the observation and the keys that lead to the value, such as `container.a.State.Status`.
        beside: The dictionary of dockerd that has the value; None if it is not known.
    """

    at: str
    docker: object
    ishmael: object
    beside: object = None

    @property
    def is_loss(self) -> bool:
        """Whether an object or a file that dockerd has is missing or different here. No pattern accepts that."""
        return f".{OBJECTS}." in self.at and self.docker != ABSENT

    @property
    def is_refusal(self) -> bool:
        """Whether a request succeeds with dockerd, and fails here."""
        statuses = f"{self.docker!s:.3} {self.ishmael!s:.3}"
        return self.at.endswith(".status") and re.fullmatch(r"[123]\d\d [45]\d\d", statuses) is not None

    def __str__(self) -> str:
        return f"{self.at}\n    dockerd: {as_text(self.docker):.1500}\n    ishmael: {as_text(self.ishmael):.1500}"


def as_text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value, sort_keys=True, default=repr)


def differences(at: str, docker: object, ishmael: object, beside: object = "") -> Iterator[Difference]:
    """Compare dictionaries by key, and lists of equally many dictionaries by index. Other values must be equal."""
    if isinstance(docker, dict) and isinstance(ishmael, dict):
        for key in sorted({*docker, *ishmael}):
            yield from differences(f"{at}.{key}", docker.get(key, ABSENT), ishmael.get(key, ABSENT), docker)
    elif (
        isinstance(docker, list)
        and isinstance(ishmael, list)
        and len(docker) == len(ishmael)
        and all(isinstance(item, dict) for item in docker)
    ):
        yield from differences(at, dict(enumerate(docker)), dict(enumerate(ishmael)))
    elif docker != ishmael:
        yield Difference(at, docker, ishmael, beside)


class Reason(enum.Enum):
    """Why a difference may stay."""

    DATA = "data"
    """It prevents a loss of data."""
    SECURITY = "security"
    """It closes a security hole."""
    HANG = "hang"
    """It prevents a hang."""
    FEATURE = "feature"
    """It is a documented feature."""
    ARCHITECTURE = "architecture"
    """It follows from having no containerd, BuildKit daemon or gossip."""


class Fault(msgspec.Struct, frozen=True, array_like=True):
    """An invented difference that looks like an accepted one, and must be reported.

    Attributes:
        step: The whole history. If it is missing, every condition on steps counts as met.
        beside: See `Difference`. If it is missing, every condition on it counts as met.
    """

    at: str
    docker: str
    ishmael: str
    step: str | None = None
    beside: str | None = None


class Match(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How a difference shows in the test, and under which conditions.

    All but `at` are regular expressions that are searched: in a string as it is, and in anything else as JSON.

    Attributes:
        at: A regular expression for the whole of `Difference.at`.
        fault: A difference at the same place that no pattern may accept.
        docker: For dockerd's value.
        ishmael: For the engine's value.
        step: For the last step, such as `machine.start('xa')`.
        history: For all steps so far, on one line.
        beside: For `Difference.beside`.
        diverges: The engines are in different states afterwards, so the rest of the history is not compared.
        refuses: The request, in Markdown, for the page's table of refusals. A pattern without it accepts no refusal.
    """

    at: str
    fault: Fault
    docker: str = ""
    ishmael: str = ""
    step: str = ""
    history: str = ""
    beside: str = ""
    diverges: bool = False
    refuses: str = ""

    def covers(self, difference: Difference, steps: Sequence[str] | None) -> bool:
        """Return whether this pattern accepts a difference after some steps; with None, after any."""
        if difference.is_loss or not re.fullmatch(self.at, difference.at):
            return False
        if difference.is_refusal and not self.refuses:
            return False
        conditions = [(self.docker, difference.docker), (self.ishmael, difference.ishmael)]
        if difference.beside is not None:
            conditions.append((self.beside, difference.beside))
        if steps is not None:
            conditions += [(self.step, "".join(steps[-1:])), (self.history, " ".join(steps))]
        return all(re.search(pattern, as_text(value)) for pattern, value in conditions if pattern)


class Accepted(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A row of docs/reference/differences.md. The texts are Markdown.

    Attributes:
        consequence: What a user notices. Only the ten most likely differences have one, and open the page.
        match: Empty if the test cannot meet this difference.
    """

    where: str
    docker: str
    ishmael: str
    reason: Reason
    why: str
    consequence: str = ""
    match: tuple[Match, ...] = ()


class OldPeer(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A behaviour that Docker has changed. The engine has the new one, so the page does not list it.

    Attributes:
        before: The first version of `program` that is known to behave like the engine, such as `28` or `1.2`.
    """

    what: str
    before: float
    match: tuple[Match, ...]
    program: Literal["dockerd", "containerd", "runc"] = "dockerd"


class DifferenceList(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of differences.toml.

    Attributes:
        accepted: The rows, by the heading of their table.
    """

    accepted: dict[str, tuple[Accepted, ...]]
    old_peer: tuple[OldPeer, ...] = ()

    def matches(self, versions: dict[str, float]) -> list[Match]:
        """Return what is accepted with these versions of the peer's programs. Others count as current."""
        rows = [row for table in self.accepted.values() for row in table]
        changes = [change for change in self.old_peer if versions.get(change.program, math.inf) < change.before]
        return [match for entry in (*rows, *changes) for match in entry.match]


@cache
def difference_list() -> DifferenceList:
    return msgspec.toml.decode(Path(__file__).with_suffix(".toml").read_bytes(), type=DifferenceList)
