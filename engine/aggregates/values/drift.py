"""One difference between the log and the machine."""

from __future__ import annotations

import enum

import msgspec


class Deviation(enum.Enum):
    """missing: in the log, but not on the machine. stray: on the machine, but without an owner in the log. wrong: on
    both, and not equal."""

    MISSING = "missing"
    STRAY = "stray"
    WRONG = "wrong"


class Difference(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """kind: `bridge`, `veth`, `published port`, ... subject: its name on the machine; kind and subject together
    identify it. owner: the id of its owner in the log, "" for a stray. words: details. remedy: what the user
    must do if the engine cannot repair it."""

    kind: str
    deviation: Deviation
    subject: str
    owner: str = ""
    words: str = ""
    remedy: str = ""

    @property
    def key(self) -> str:
        return f"{self.kind} {self.subject}"

    @property
    def sentence(self) -> str:
        owner = f" (of {self.owner[:12]})" if self.owner else ""
        more = f": {self.words}" if self.words else ""
        remedy = f". {self.remedy}" if self.remedy else ""
        return f"{self.kind} {self.subject}{owner} is {self.deviation.value}{more}{remedy}"


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """The result for one difference. error: why the repair failed, "" if it succeeded, None if it was not attempted."""

    difference: Difference
    error: str | None = None

    @property
    def sentence(self) -> str:
        if self.error is None:
            return self.difference.sentence
        return f"{self.difference.sentence}; " + (f"not mended: {self.error}" if self.error else "mended")
