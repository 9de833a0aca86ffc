"""Converts detach keys such as `ctrl-p,ctrl-q` to the bytes that a terminal sends. Source: moby/term ascii.go."""

from engine.lib.errors import Reason, Rejected

DEFAULT_KEYS = b"\x10\x11"
_CONTROL = {**{f"ctrl-{chr(letter)}": letter - 96 for letter in range(97, 123)}, "ctrl-@": 0, "ctrl-[": 27}
_CONTROL |= {"ctrl-\\": 28, "ctrl-]": 29, "ctrl-^": 30, "ctrl-_": 31, "DEL": 127}


def parse_detach_keys(text: str, kind: str = "detach") -> bytes:
    """Return the sequence of the keys; the default one for "".

    Args:
        text: Keys such as `ctrl-p,ctrl-q`.
        kind: What moby's error message calls these keys.

    Raises:
        Rejected: A key is unknown.
    """
    if not text:
        return DEFAULT_KEYS
    keys = bytearray()
    for key in text.split(","):
        if key in _CONTROL:
            keys.append(_CONTROL[key])
        elif len(key) == 1 and key.isascii():
            keys.append(ord(key))
        else:
            raise Rejected(Reason.INVALID, f"Invalid {kind} keys ({text}) provided")
    return bytes(keys)
