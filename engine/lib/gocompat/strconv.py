"""Parses booleans and integers as Go's `strconv` does. Errors are ValueError with Go's message, which clients see."""

from engine.lib.gocompat import regexp
from engine.lib.gocompat.text import quoted

INT64_MAX = 2**63 - 1
_INT64_DIGITS = 19
TRUE = frozenset({"1", "t", "T", "TRUE", "true", "True"})
FALSE = frozenset({"0", "f", "F", "FALSE", "false", "False"})
"""The texts that `ParseBool` accepts."""


def boolean(text: str) -> bool:
    """Parse `true`, `1`, `F` and the like (`ParseBool`)."""
    if text in TRUE:
        return True
    if text in FALSE:
        return False
    raise ValueError(f"strconv.ParseBool: parsing {quoted(text)}: invalid syntax")


def integer(text: str) -> int:
    """Parse a decimal number of 64 bits (`Atoi`)."""
    match = regexp.fullmatch(r"([+-]?)0*(\d+)", text)
    if match is None:
        raise ValueError(f"strconv.Atoi: parsing {quoted(text)}: invalid syntax")
    sign, digits = match.groups()
    if len(digits) > _INT64_DIGITS or int(digits) > INT64_MAX + (sign == "-"):
        raise ValueError(f"strconv.Atoi: parsing {quoted(text)}: value out of range")
    return int(sign + digits)
