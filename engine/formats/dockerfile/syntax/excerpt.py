"""Prints the lines of a Dockerfile around an error. Source: BuildKit's solver/errdefs/source.go."""

from collections.abc import Sequence

from engine.formats.dockerfile.syntax.errors import Ranges

_RULER = "--------------------\n"


def excerpt(filename: str, lines: Sequence[str], ranges: Ranges) -> str:
    """Return the marked lines with two to four lines around them; "" if there are none."""
    if not ranges:
        return ""
    start = first = min(span.start.line for span in ranges)
    end = max(max(span.start.line, span.end.line) for span in ranges)
    if not 1 <= start <= len(lines):
        return ""
    end = min(end, len(lines))
    padding = 4 if start == end else 2
    added = 0
    while added < padding:
        if start > 1:
            start -= 1
            added += 1
        if end != len(lines):
            end += 1
            added += 1
        added += 1
    numbered = [
        f" {number:3d} | {'>>>' if _is_marked(ranges, number) else '   '} {lines[number - 1]}\n"
        for number in range(start, end + 1)
    ]
    return f"{filename}:{first}\n{_RULER}{''.join(numbered)}{_RULER}"


def _is_marked(ranges: Ranges, number: int) -> bool:
    return any(span.start.line <= number <= max(span.start.line, span.end.line) for span in ranges)
