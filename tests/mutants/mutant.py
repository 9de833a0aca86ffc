"""One small change to a function."""

import textwrap
from pathlib import Path

import msgspec


class Mutant(msgspec.Struct, frozen=True):
    """Lines of a file, and their replacement.

    Attributes:
        name: A hash of the change, which stays the same while other functions are edited.
        path: Relative to the checkout.
        line: Where `before` started when the sample was drawn, counted from 1.
    """

    name: str
    path: str
    function: str
    line: int
    before: tuple[str, ...]
    after: tuple[str, ...]

    @classmethod
    def between(cls, original: str, mutated: str, *, name: str, path: str, function: str) -> Mutant:
        """Return the mutant that turns one text of a file into another."""
        before, after = original.splitlines(), mutated.splitlines()
        line = 1
        while after and before[0] == after[0]:
            del before[0], after[0]
            line += 1
        while after and len(before) > 1 and before[-1] == after[-1]:
            del before[-1], after[-1]
        return cls(name, path, function, line, tuple(before), tuple(after))

    def located(self, root: Path) -> Mutant | None:
        """Return this mutant with the line where its code is now, or None if that code is gone."""
        file = root / self.path
        lines = file.read_text().splitlines() if file.exists() else []
        size = len(self.before)
        starts = [index + 1 for index in range(len(lines)) if tuple(lines[index : index + size]) == self.before]
        if not starts:
            return None
        return msgspec.structs.replace(self, line=min(starts, key=lambda start: abs(start - self.line)))

    def apply(self, source: str) -> str:
        lines = source.splitlines()
        lines[self.line - 1 : self.line - 1 + len(self.before)] = self.after
        return "\n".join(lines) + "\n"

    def describe(self) -> str:
        lines = textwrap.dedent("\n".join((*self.before, *self.after))).splitlines()
        diff = (f"  {'-' if index < len(self.before) else '+'} {line}" for index, line in enumerate(lines))
        return "\n".join((f"{self.name} {self.path}:{self.line} {self.function}", *diff))
