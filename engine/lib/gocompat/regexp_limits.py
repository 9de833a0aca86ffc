"""Limits for the regular expressions that clients write.

RE2 matches in a time that is linear in the text, but also in the size of the expression. Both are limited here.
"""

from collections.abc import Sequence

from engine.lib.gocompat.regexp import Pattern, PatternError, PatternTooLargeError

PROGRAM_BYTES_MAX = 128 << 10
"""About 10,000 instructions. RE2 holds the interpreter while it compiles, for a time that can grow with the square of
their number. It also keeps its last 128 programs."""
PATTERNS_MAX, PATTERNS_LENGTH_MAX, INSTRUCTIONS_MAX = 128, 4096, 10_000
"""The limits for all expressions of one request: their number, their characters, and the size of their programs."""
SEARCH_STEPS_MAX = 50_000_000
"""Half a second at worst. A search may take one step for each instruction and character."""
_CALL_STEPS = 500
_SURROGATE = Pattern(r"[\x{d800}-\x{dfff}]")


class SearchBudget:
    """Limits the time that one request spends on searching with its expressions, however many texts there are."""

    def __init__(self) -> None:
        self._steps_left = SEARCH_STEPS_MAX

    def charge(self, pattern: Pattern, text: str) -> None:
        """Account for a search before it is made.

        Raises:
            PatternTooLargeError: The search could exceed the budget.
        """
        self._steps_left -= _CALL_STEPS + pattern.instructions * len(text)
        if self._steps_left < 0:
            raise PatternTooLargeError("the regular expressions are too large for this much text")

    def matches(self, pattern: Pattern, text: str) -> bool:
        """Return whether the expression matches a part of the text. Raises as `charge`."""
        self.charge(pattern, text)
        return pattern.search(text) is not None


def compiled(text: str) -> Pattern:
    """Compile a client's expression.

    Raises:
        PatternError: It is invalid or too large.
    """
    if len(text) > PATTERNS_LENGTH_MAX:  # Parsing comes before RE2's own limit, and `\pL` alone takes 20 KB.
        raise PatternTooLargeError("error parsing regexp: pattern too large - compile failed")
    if _SURROGATE.search(text):
        raise PatternError("error parsing regexp: invalid UTF-8")
    if r"\C" in text.replace("\\\\", ""):  # RE2 would match one byte of a character. Go refuses it, too.
        raise PatternError(r"error parsing regexp: invalid escape sequence: \C")
    return Pattern(text, PROGRAM_BYTES_MAX)


def all_compiled(texts: Sequence[str], *, skip_invalid: bool = False) -> dict[str, Pattern]:
    """Compile the expressions of one request.

    Raises:
        PatternTooLargeError: They are too many or too large together.
        PatternError: One is invalid, unless `skip_invalid` is set.
    """
    too_much = PatternTooLargeError("too many or too large regular expressions")
    if len(texts) > PATTERNS_MAX or sum(map(len, texts)) > PATTERNS_LENGTH_MAX:
        raise too_much
    patterns: dict[str, Pattern] = {}
    for text in texts:
        try:
            patterns[text] = compiled(text)
        except PatternTooLargeError as error:
            raise too_much from error
        except PatternError:
            if not skip_invalid:
                raise
        if sum(pattern.instructions for pattern in patterns.values()) > INSTRUCTIONS_MAX:
            raise too_much
    return patterns
