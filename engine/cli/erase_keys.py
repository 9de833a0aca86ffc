"""`ishmaeld erase`: destroys the keys of containers' encrypted values while no engine runs.

The engine itself erases the keys of removed containers (engine/reactors/container/key_erasure.py). This command is for
containers that are not removed, and for hosts whose engine will not run again. It does not change the log: the
encrypted bytes and the hash chain stay as they are, but the values can no longer be decrypted.
"""

from __future__ import annotations

import argparse
import fcntl
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from engine.config.daemon import DaemonConfig
from engine.errors import DriverError
from engine.printable import printable


def main(arguments: Sequence[str]) -> int:
    """Return the exit status: 0, 1 if a container has no key, 2 on failure."""
    command = argparse.ArgumentParser(
        prog="ishmaeld erase",
        description="Destroy the keys of encrypted values (environment, exec arguments). Stop the engine first.",
    )
    command.add_argument("containers", nargs="+", metavar="CONTAINER", help="full container id")
    command.add_argument("--data-root", default=DaemonConfig().data_root)
    given = command.parse_args(arguments)
    root = Path(given.data_root)
    try:
        lock = _locked(root)
        try:
            unknown = _erase(root, [f"container:{name.removeprefix('container:')}" for name in given.containers])
        finally:
            os.close(lock)
    except BlockingIOError:
        print(f"an engine runs on {root}: stop it, or remove the containers, which erases their keys", file=sys.stderr)
        return 2
    except (OSError, DriverError) as error:
        print(printable(str(error)), file=sys.stderr)
        return 2
    for owner in unknown:
        print(f"{printable(owner)} has no key", file=sys.stderr)
    return 1 if unknown else 0


def _locked(root: Path) -> int:
    """Take the engine's own lock (roots.py)."""
    lock = os.open(root / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(lock)
        raise
    return lock


def _erase(root: Path, owners: Sequence[str]) -> list[str]:
    """Return the owners that had no key."""
    import trio

    from engine.entropy import SystemEntropy
    from engine.eventlog.vault import Vault

    if not (root / "keys.db").exists():
        raise FileNotFoundError(f"there is no keys.db in {root}")

    async def run() -> list[str]:
        async with Vault(root / "keys.db", SystemEntropy()).running() as vault:
            known = set(vault.owners())
            await vault.erase(*known.intersection(owners))
            return [owner for owner in owners if owner not in known]

    return trio.run(run)
