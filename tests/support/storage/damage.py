"""Damages the files of a data root."""

import random
from pathlib import Path


def damage(path: Path, chance: random.Random) -> str:
    """Truncate it, overwrite a part, or empty it. Return what was done."""
    data = bytearray(path.read_bytes())
    match chance.choice(("cut", "garble", "zeros", "empty")):
        case "cut":
            del data[chance.randrange(len(data)) :]
            done = f"cut to {len(data)}"
        case "empty":
            data.clear()
            done = "emptied"
        case way:
            start, length = chance.randrange(len(data)), chance.choice((1, 64, 4096, 20000))
            length = min(length, len(data) - start)
            data[start : start + length] = chance.randbytes(length) if way == "garble" else bytes(length)
            done = f"{way} {length} at {start}"
    path.write_bytes(data)
    return f"{path.name} {done}"
