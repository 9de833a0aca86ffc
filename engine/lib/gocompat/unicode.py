"""Text that is not valid Unicode, as Go's encoding/json treats it: it becomes U+FFFD."""

_HIGH = frozenset(f"{d}{digit}" for d in "dD" for digit in "89abAB")
_LOW = frozenset(f"{d}{digit}" for d in "dD" for digit in "cdefCDEF")
_HEX_DIGITS = "0123456789abcdefABCDEF"


def as_valid_utf8(text: str) -> str:
    """Replace the bytes that were decoded with `surrogateescape`, such as those of a file name."""
    return text.encode(errors="surrogateescape").decode(errors="replace")


def without_lone_surrogates(document: str) -> str:
    r"""Replace each escape such as `\ud800` in a JSON text, unless it is half of a pair. The length stays the same."""
    if "\\ud" not in document and "\\uD" not in document:
        return document
    return "\\\\".join(_replace_escapes(piece) if "\\u" in piece else piece for piece in document.split("\\\\"))


def _replace_escapes(piece: str) -> str:
    """Do that in a text in which every backslash begins an escape."""
    first, *escapes = piece.split("\\u")
    index = 0
    while index < len(escapes):
        escape = escapes[index]
        following = escapes[index + 1] if index + 1 < len(escapes) else ""
        if len(escape) == 4 and escape[:2] in _HIGH and following[:2] in _LOW:
            index += 1
        elif (escape[:2] in _HIGH or escape[:2] in _LOW) and not escape[2:4].ljust(2).strip(_HEX_DIGITS):
            escapes[index] = "fffd" + escape[4:]
        index += 1
    return "\\u".join((first, *escapes))
