"""Makes foreign text safe to display.

Names, labels, paths and messages come from clients, images and containers. Unchanged, a newline could fake a line of
output, an escape sequence could control the terminal, and a control character for the writing direction could reverse a
line. Such characters are displayed as their numbers.
"""

import datetime
import json
import logging
from collections.abc import Sequence
from typing import Any, override

from engine.lib.gocompat import regexp

_SECRET_KEY = regexp.compile(r"(?i)token|secret|passw|credential|api.?key")
_USER_PART = regexp.compile(r'(?:(?P<scheme>\w[\w+.-]*://)\S*|^(?:[^\s\[{"]\S*)?)@')
_URL_USER = regexp.compile(r"://([^/@\s]+)@")
_URL_QUERY = regexp.compile(r'(://[^\s?"]*\?)[^\s"#]*[^\s"#:,\')]')


def printable(text: str) -> str:
    r"""Replace each character that is not printable by `\n`, `\x1b` or `\u202e`."""
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else _escaped(character) for character in text)


def printable_lines(text: str) -> str:
    r"""Like `printable`, but keep the line feeds and tabs that Docker's messages have. `\r\n` becomes `\n`."""
    if text.isprintable():
        return text
    lines = text.replace("\r\n", "\n").split("\n")
    return "\n".join("\t".join(map(printable, line.split("\t"))) for line in lines)


def printable_json(document: str) -> str:
    """Escape the control characters in a JSON document, except its own line breaks. Its meaning is unchanged."""
    return "\n".join(
        line
        if line.isprintable()
        else "".join(character if character.isprintable() else _json_escaped(character) for character in line)
        for line in document.split("\n")
    )


def shown_in_json(document: str) -> str:
    """Escape control characters so that the texts in the decoded JSON document display them as numbers."""
    if document.isprintable():
        return document
    return "".join(character if character.isprintable() else f"\\{_escaped(character)}" for character in document)


def abridged(names: Sequence[str], count_max: int) -> str:
    """Return the first `count_max` names, separated by commas, and how many more there are."""
    more = f" and {len(names) - count_max} more" if len(names) > count_max else ""
    return ", ".join(names[:count_max]) + more


def without_password(url: str) -> str:
    """Replace users and passwords in a URL, or in a text with URLs, by `xxxxx`. The scheme is optional."""
    return _USER_PART.sub(lambda match: f"{match['scheme']}xxxxx:xxxxx@", url)


def without_credentials(text: str) -> str:
    """Hide user and password of all URLs in a text."""
    return _URL_USER.sub(lambda user: "://xxxxx:xxxxx@" if ":" in user[1] else "://xxxxx@", text)


def without_url_secrets(text: str) -> str:
    """Hide user, password and query of all URLs in a text. Tokens and signatures have too many names for a list."""
    return _URL_QUERY.sub(lambda url: f"{url[1]}xxxxx", without_credentials(text))


def is_secret(key: str) -> bool:
    """Whether an option with this name has a secret value (`splunk-token`)."""
    return _SECRET_KEY.search(key) is not None


class LineFormatter(logging.Formatter):
    """One line per record, as dockerd's: a message cannot end its quotes or its line. Tracebacks follow, indented."""

    @override
    def formatMessage(self, record: logging.LogRecord) -> str:
        message = printable(without_url_secrets(record.message)).replace('"', '\\"')
        return f'time="{_time(record)}" level={record.levelname.lower()} msg="{message}" logger={record.name}'

    @override
    def formatException(self, exc_info: Any) -> str:
        text = without_url_secrets(super().formatException(exc_info))
        return "\n".join(f"  {printable(line)}" for line in text.split("\n"))


class JsonFormatter(logging.Formatter):
    """One JSON object per record, with dockerd's names."""

    @override
    def format(self, record: logging.LogRecord) -> str:
        message = without_url_secrets(record.getMessage())
        entry = {"level": record.levelname.lower(), "logger": record.name, "msg": message}
        if record.exc_info:
            entry["error"] = without_url_secrets(self.formatException(record.exc_info))
        return json.dumps({**entry, "time": _time(record)})


def _time(record: logging.LogRecord) -> str:
    return datetime.datetime.fromtimestamp(record.created, datetime.UTC).isoformat(timespec="microseconds")


def _escaped(character: str) -> str:
    return character.encode("unicode_escape", "surrogatepass").decode("ascii")


def _json_escaped(character: str) -> str:
    units = character.encode("utf-16-be", "surrogatepass")
    return "".join(f"\\u{units[start : start + 2].hex()}" for start in range(0, len(units), 2))
