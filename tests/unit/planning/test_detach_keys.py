"""The option `--detach-keys`."""

import pytest

from engine.lib.errors import Rejected
from engine.planning.container.detach_keys import parse_detach_keys


@pytest.mark.parametrize(("text", "keys"), [("", b"\x10\x11"), ("ctrl-a,x", b"\x01x"), ("ctrl-@,DEL", b"\x00\x7f")])
def test_keys_become_the_bytes_that_a_terminal_sends(text: str, keys: bytes) -> None:
    assert parse_detach_keys(text) == keys


@pytest.mark.parametrize("text", ["ctrl-1", "a,", "ä"])
def test_an_unknown_key_is_refused(text: str) -> None:
    with pytest.raises(Rejected, match="Invalid detach keys"):
        parse_detach_keys(text)
