"""Errors in a Dockerfile: the message, and the positions that are added while they are raised."""

from engine.formats.llb.graph import Position, Range

Ranges = tuple[Range, ...]


class DockerfileSyntaxError(Exception):
    """An error in the Dockerfile.

    Attributes:
        places: The error's positions, innermost first; empty until the lines are known.
        unmatched: The unknown variables that an expansion found before it failed.
    """

    def __init__(self, message: str, *places: Ranges, unmatched: tuple[str, ...] = ()) -> None:
        super().__init__(message)
        self.message = message
        self.places = places
        self.unmatched = unmatched

    def at(self, ranges: Ranges) -> DockerfileSyntaxError:
        """Return the same error with one more position."""
        return DockerfileSyntaxError(self.message, *self.places, ranges)

    def within(self, context: str) -> DockerfileSyntaxError:
        """Return the same error with a prefix: `context: message`."""
        return DockerfileSyntaxError(f"{context}: {self.message}", *self.places)


def lines(start: int, end: int) -> Ranges:
    """Return a range for each line from start to end; the end may be missing (0)."""
    numbers = range(start, max(start, end) + 1)
    return tuple(Range(start=Position(line=number), end=Position(line=number)) for number in numbers)
