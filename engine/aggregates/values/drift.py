"""Describes drift: a difference between the state that the event log records and what really exists on the host."""

import enum

import msgspec

from engine.lib import shell


class Deviation(enum.Enum):
    """The way in which an object on the host differs from what the event log records.

    Attributes:
        MISSING: In the log, but not on the machine.
        STRAY: On the machine, but without an owner in the log.
        WRONG: In both, and not equal.
    """

    MISSING = "missing"
    STRAY = "stray"
    WRONG = "wrong"


class Difference(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One difference between the event log and the host, such as a network whose bridge is missing.

    `kind` and `subject` together identify the difference.

    Attributes:
        kind: `bridge`, `veth`, `published port` and so on.
        subject: The object's name on the machine.
        owner: The id of the container, network or other object in the log to which it belongs; "" if there is none.
        details: A description for people.
        remedy: What the user must do if the engine cannot repair it.
        needs_consent: The repair deletes data or accepts its loss. It is therefore made only if a person names the
            subject, as in `ishmaeld doctor --repair SUBJECT`.
    """

    kind: str
    deviation: Deviation
    subject: str
    owner: str = ""
    details: str = msgspec.field(default="", name="words")
    remedy: str = ""
    needs_consent: bool = False

    @property
    def key(self) -> str:
        return f"{self.kind} {self.subject}"

    @property
    def consent_advice(self) -> str:
        """The advice for a difference with `needs_consent`: the command that repairs it, and what that command does."""
        effect = "deletes it for good" if self.deviation is Deviation.STRAY else "goes on without it"
        return shell.message(t"`ishmaeld doctor --repair {self.subject}` {effect}")

    @property
    def sentence(self) -> str:
        owner = f" (of {self.owner[:12]})" if self.owner else ""
        details = f": {self.details}" if self.details else ""
        remedy = f". {self.remedy}" if self.remedy else ""
        return f"{self.kind} {self.subject}{owner} is {self.deviation.value}{details}{remedy}"


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """A difference between the event log and the host, together with the result of repairing it.

    `error` is None if no repair was requested, and "" if the repair succeeded. Otherwise it says why the repair failed,
    or how to give the consent that it needs.
    """

    difference: Difference
    error: str | None = None

    @property
    def sentence(self) -> str:
        if self.error is None and self.difference.needs_consent:
            return f"{self.difference.sentence}; {self.difference.consent_advice}"
        if self.error is None:
            return self.difference.sentence
        return f"{self.difference.sentence}; " + (f"not repaired: {self.error}" if self.error else "repaired")
