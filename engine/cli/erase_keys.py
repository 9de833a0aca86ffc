"""`ishmaeld erase`: destroys the keys of containers' encrypted values while no engine runs.

The engine itself erases the keys of removed containers (engine/reactors/key_erasure.py). This command is for
containers that are not removed or that `docker undo` still keeps, and for hosts whose engine will not run again. It
does not change the log: the encrypted bytes and the hash chain stay as they are, but the values can no longer be
decrypted.
"""

import argparse
import fcntl
import os
import sys
from collections.abc import Sequence
from pathlib import Path

import trio

from engine.eventlog.vault import Vault
from engine.lib.entropy import SystemEntropy
from engine.lib.errors import DriverError
from engine.lib.files import closing_fd, exists
from engine.lib.printable import printable


def run(arguments: argparse.Namespace) -> int:
    """Erase the keys, and return the exit status: 0, 1 if a container has no key, 2 on failure."""
    root = Path(arguments.data_root)
    try:
        with closing_fd(_lock_root(root)):
            unknown = _erase(root, [f"container:{name.removeprefix('container:')}" for name in arguments.containers])
    except BlockingIOError:
        print(
            f"an engine is running on {printable(str(root))}: "
            "stop it, or remove each container and run `docker undo --forget NAME`",
            file=sys.stderr,
        )
        return 2
    except (OSError, DriverError) as error:
        print(printable(str(error)), file=sys.stderr)
        return 2
    for owner in unknown:
        print(f"{printable(owner)} has no key", file=sys.stderr)
    return 1 if unknown else 0


def _lock_root(root: Path) -> int:
    """Take the engine's own lock (daemon/roots.py), and return its descriptor."""
    lock = os.open(root / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(lock)
        raise
    return lock


def _erase(root: Path, owners: Sequence[str]) -> list[str]:
    """Return the owners that had no key."""
    if not exists(root / "keys.db"):
        raise FileNotFoundError(f"there is no keys.db in {root}")

    async def erase() -> list[str]:
        async with Vault(root / "keys.db", SystemEntropy()).running() as vault:
            existing = set(vault.owners())
            # Version 0.2 copied a container's values for rollbacks, under an owner that ends with the container's.
            found = {owner: [key for key in existing if key.endswith(owner)] for owner in owners}
            await vault.erase(*(key for keys in found.values() for key in keys))
            return [owner for owner, keys in found.items() if not keys]

    return trio.run(erase)
