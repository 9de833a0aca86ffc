"""Each service gets a text in its documented format, within its limit, and without markup or mentions."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.config.daemon import TextFormat
from engine.daemon.monitoring.webhooks.formats import Text, request_for

URL = "https://api.telegram.org/bot1:token/sendMessage?chat_id=-42"
HOSTILE = Text(("shop: *a* <!channel> @everyone", "[b](c) & \x1b[2J"), is_urgent=True)
FIELDS = {
    TextFormat.GOTIFY: ("message", 4096),
    TextFormat.SLACK: ("text", 4000),
    TextFormat.DISCORD: ("content", 2000),
    TextFormat.TELEGRAM: ("text", 4096),
}
PLAIN = "shop: *a* <!channel> @ everyone\n[b](c) & \\x1b[2J"


@pytest.mark.parametrize(
    ("text_format", "document"),
    [
        (TextFormat.GOTIFY, {"message": PLAIN, "priority": 8}),
        (TextFormat.TELEGRAM, {"chat_id": "-42", "text": PLAIN, "link_preview_options": {"is_disabled": True}}),
        (
            TextFormat.SLACK,
            {
                "text": "shop: *a* &lt;!channel&gt; @ everyone\n[b](c) &amp; \\x1b[2J",
                "mrkdwn": False,
                "unfurl_links": False,
                "unfurl_media": False,
            },
        ),
        (
            TextFormat.DISCORD,
            {
                "content": "shop: \\*a\\* \\<!channel\\> @ everyone\n\\[b\\](c) & \\\\x1b\\[2J",
                "allowed_mentions": {"parse": []},
                "flags": 4,
            },
        ),
    ],
)
def test_markup_and_mentions_are_shown_as_text(text_format: TextFormat, document: dict[str, object]) -> None:
    assert json.loads(request_for(HOSTILE, text_format, URL)[0]) == document


@given(st.sampled_from(TextFormat), st.text(min_size=1, max_size=5), st.integers(1, 5000))
def test_a_text_is_cut_to_the_limit_of_its_receiver(text_format: TextFormat, piece: str, count: int) -> None:
    body, _ = request_for(Text((piece * count,)), text_format, URL)
    field, limit = FIELDS.get(text_format, ("", 4095))
    shown = json.loads(body)[field] if field else body.decode()
    assert 0 < len(shown.encode()) <= limit
    assert len(piece) * count <= limit or shown.endswith(" [cut]")
