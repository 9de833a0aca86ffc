"""Keeps what may be secret in a build's options out of the log, and out of default attestations."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager

from engine.lib.errors import DriverError, Rejected
from engine.lib.printable import without_url_secrets

ARGUMENT = "build-arg:"
_PRIVATE = (ARGUMENT, "context:", "label:", "input-metadata:", "cache-imports")
_BUILD_NAME = f"{ARGUMENT}BUILDKIT_BUILD_NAME"
"""The only purpose of this argument is to name the build in `docker buildx history`."""
_BLANK = "\ud800"
"""No text in UTF-8 has it."""
_NAME_LENGTH_MAX = 64
_SECRET_LENGTH_MIN = 8
"""Shorter values (`1`, `dev`) occur in texts by chance."""
_MODES = ("production", "development")
"""The values of `NODE_ENV` and its like. They are no secrets, and most source trees contain them."""
_MESSAGE_LENGTH_MAX = 8192


def without_values(options: Mapping[str, str]) -> dict[str, str]:
    """Return a frontend's options with only the names of arguments, labels, contexts and caches."""
    return {name: "" if _is_private(name) else without_url_secrets(value) for name, value in options.items()}


def _is_private(option: str) -> bool:
    return option.startswith(_PRIVATE) and option != _BUILD_NAME


def possible_secrets(options: Mapping[str, str]) -> dict[str, str]:
    """Return the build arguments that are long enough to be recognised in other texts, by name."""
    return {
        name.removeprefix(ARGUMENT): value
        for name, value in options.items()
        if name.startswith(ARGUMENT) and _is_private(name) and len(value) >= _SECRET_LENGTH_MIN and value not in _MODES
    }


def has_argument_value(text: str, options: Mapping[str, str]) -> bool:
    """Whether a text contains the value of a build argument, however short. The builder's own switches do not count."""
    return any(
        value and value in text
        for name, value in options.items()
        if name.startswith(ARGUMENT) and not (name.startswith(f"{ARGUMENT}BUILDKIT_") and len(value) == 1)
    )


def has_possible_secret(variables: Iterable[str], options: Mapping[str, str]) -> bool:
    """Whether one of the variables (`NAME=value`) contains a build argument that may be a secret."""
    text = "\0".join(variable.partition("=")[2] for variable in variables)
    return any(value in text for value in possible_secrets(options).values())


def variables_without_arguments(variables: Iterable[str], options: Mapping[str, str]) -> list[str]:
    """Drop the variables (`NAME=value`) that the client has set as build arguments, and those made from one."""
    secrets = possible_secrets(options).values()
    kept = []
    for variable in variables:
        name, _, value = variable.partition("=")
        if options.get(ARGUMENT + name) != value and not any(secret in value for secret in secrets):
            kept.append(variable)
    return kept


def without_arguments(text: str, options: Mapping[str, str]) -> str:
    """Return a step's name or an error with `$NAME` in the place of each build argument's value."""
    names = {
        value: f"${name.removeprefix(ARGUMENT)[:_NAME_LENGTH_MAX]}"
        for name, value in options.items()
        if name.startswith(ARGUMENT) and len(value) >= _SECRET_LENGTH_MIN and value in text
    }
    # Longer values come first. Where one was found, the text is blanked, so that no shorter one is found inside it.
    remaining = text
    occurrences = []
    for value in sorted(names, key=len, reverse=True):
        start = remaining.find(value)
        while start >= 0:
            occurrences.append((start, value))
            start = remaining.find(value, start + len(value))
        remaining = remaining.replace(value, _BLANK * len(value))
    pieces: list[str] = []
    position = 0
    for start, value in sorted(occurrences):
        pieces += (text[position:start], names[value])
        position = start + len(value)
    return without_url_secrets("".join(pieces) + text[position:])


def without_arguments_in_query(url: str, options: Mapping[str, str]) -> str:
    """Hide the query of a URL if it contains the value of a build argument, which is often a token."""
    return without_url_secrets(url) if has_argument_value(url.partition("?")[2].partition("#")[0], options) else url


@contextmanager
def hiding_url_secrets() -> Iterator[None]:
    """Hide user, password and query of the URLs in the errors of the block."""
    try:
        yield
    except (DriverError, Rejected) as error:
        error.message = without_url_secrets(error.message)
        error.args = (error.message,)
        raise


def shortened(message: str) -> str:
    """Return an error or a step's name without its middle if it is long. It can quote a variable of any length."""
    if len(message) <= _MESSAGE_LENGTH_MAX:
        return message
    half = _MESSAGE_LENGTH_MAX // 2
    return f"{message[:half]} [{len(message) - 2 * half} characters left out] {message[-half:]}"
