"""Something that is wrong with an engine, its host or its swarm. See docs/guides/monitor.md."""

import datetime
import enum
from collections.abc import Iterable

import msgspec
from msgspec.structs import force_setattr

from engine.lib.printable import printable


class Severity(enum.Enum):
    """How serious a problem of the engine is.

    An error means that containers or requests fail now. A warning means that something was lost or will fail soon.
    """

    WARNING = "warning"
    ERROR = "error"


class Condition(msgspec.Struct, frozen=True, kw_only=True):
    """A current problem of the engine, its host or its swarm, which is reported to users.

    `kind` and `subject` together identify the problem. The texts may quote output of an image or a container, so their
    control characters are escaped.

    Attributes:
        kind: A word from the table in docs/guides/monitor.md.
        subject: What it is about, such as a path, a container, a project or a node; or "".
        cause: What is wrong, as a sentence without its full stop.
        remedy: What to do, as full sentences.
        since: When the problem was first noticed, in ns. The code that detects a problem leaves it 0.
        stops_containers: Whether no container can start meanwhile. A node of a swarm then gets no tasks.
        revision: If this number changes, the condition is raised again. It does not change by itself with `cause`.
    """

    kind: str
    subject: str = ""
    severity: Severity = Severity.ERROR
    cause: str
    remedy: str
    since: int = 0
    stops_containers: bool = False
    revision: int = 0

    def __post_init__(self) -> None:
        for field in ("subject", "cause", "remedy"):
            force_setattr(self, field, printable(getattr(self, field)))

    @property
    def key(self) -> str:
        return f"{self.kind} {self.subject}".rstrip()

    @property
    def since_text(self) -> str:
        """`since` in RFC 3339."""
        return datetime.datetime.fromtimestamp(self.since // 10**9, datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")

    @property
    def sentence(self) -> str:
        return f"{self.cause} (since {self.since_text}). {self.remedy}"


def same_conditions(first: Iterable[Condition], second: Iterable[Condition]) -> bool:
    """Return whether two lists have the same problems, judged by kind, subject and severity.

    The `cause` texts are not compared, because they may contain figures that keep changing.
    """
    return {(condition.key, condition.severity) for condition in first} == {
        (condition.key, condition.severity) for condition in second
    }
