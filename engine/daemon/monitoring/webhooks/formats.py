"""Builds the HTTP requests that send a plain text to notification services, such as ntfy or Slack. Does no I/O.

Sources: docs.ntfy.sh/publish, gotify.net/api-docs, Slack's "Formatting text for app surfaces", Discord's "Execute
Webhook", and `sendMessage` in Telegram's Bot API.
"""

from collections.abc import Callable
from typing import NamedTuple, assert_never
from urllib.parse import parse_qs, urlsplit

import msgspec

from engine.config.daemon import TextFormat
from engine.lib.gocompat import regexp
from engine.lib.printable import printable

_MENTION_OF_ALL = regexp.compile(r"(?i)@(all|channel|everyone|here)\b")
_MARKDOWN = frozenset("\\*_~`|<>#[]-")
_ENTITIES = {"&": "&amp;", "<": "&lt;", ">": "&gt;"}
_CUT = " [cut]"


class Text(NamedTuple):
    """A notification for a person. `is_urgent` means that the person needs to act."""

    lines: tuple[str, ...]
    is_urgent: bool = False


def request_for(text: Text, text_format: TextFormat, url: str) -> tuple[bytes, dict[str, str]]:
    """Return the body and the headers of the request that sends `text` to a notification service, such as Slack.

    The text is escaped so that the service interprets neither markup nor mentions such as `@everyone`.
    """
    document: dict[str, object]
    match text_format:
        case TextFormat.NTFY:
            headers = {"Content-Type": "text/plain; charset=utf-8", "Priority": "high" if text.is_urgent else "default"}
            return _fitted(text, 4095).encode(), headers  # From 4,096 bytes on, it is taken for an attachment.
        case TextFormat.GOTIFY:
            document = {"message": _fitted(text, 4096), "priority": 8 if text.is_urgent else 4}
        case TextFormat.SLACK:
            escaped = _fitted(text, 4000, lambda character: _ENTITIES.get(character, character))
            document = {"text": escaped, "mrkdwn": False, "unfurl_links": False, "unfurl_media": False}
        case TextFormat.DISCORD:
            escaped = _fitted(text, 2000, lambda character: "\\" * (character in _MARKDOWN) + character)
            document = {"content": escaped, "allowed_mentions": {"parse": []}, "flags": 4}  # 4 suppresses previews.
        case TextFormat.TELEGRAM:
            chat_id = parse_qs(urlsplit(url).query).get("chat_id", [""])[0]
            document = {"chat_id": chat_id, "text": _fitted(text, 4096), "link_preview_options": {"is_disabled": True}}
        case _:
            assert_never(text_format)
    return msgspec.json.encode(document), {}


def _fitted(text: Text, bytes_max: int, escaped: Callable[[str], str] = str) -> str:
    """Return the escaped lines, cut to a size in UTF-8. That is never less than a count of characters."""
    # Some services that copy Slack's format, such as Mattermost, find mentions even in plain text.
    plain = _MENTION_OF_ALL.sub(lambda mention: f"@ {mention[1]}", "\n".join(map(printable, text.lines)))
    pieces = list(map(escaped, plain[:bytes_max]))
    size = sum(len(piece.encode()) for piece in pieces)
    if size <= bytes_max and len(plain) <= bytes_max:
        return "".join(pieces)
    while size > bytes_max - len(_CUT):
        size -= len(pieces.pop().encode())
    return "".join(pieces) + _CUT
