"""Creates and reads the file trees of build steps, without an engine."""

import io
import tarfile
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

from engine.aggregates.values.ids import Digest
from engine.drivers.linux.storage.store import LinuxStorage
from engine.formats.llb.operations import Copy, FileAction

PARTS = [character * 64 for character in "0123456789abcdef"]
CONTEXT, BASE, STEP, NEXT = PARTS[:4]


def where(storage: LinuxStorage, part: str) -> Path:
    return Path(storage.layout.snapshot(part)) / "diff"


async def archive(files: dict[str, bytes | None], links: dict[str, str] | None = None) -> AsyncIterator[bytes]:
    """Yield a tar; None means a directory."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, body in files.items():
            entry = tarfile.TarInfo(name)
            entry.mtime, entry.uid, entry.mode = 1_600_000_000, 1000, 0o644
            if body is None:
                entry.type, entry.mode = tarfile.DIRTYPE, 0o755
            entry.size = len(body or b"")
            tar.addfile(entry, io.BytesIO(body or b""))
        for name, target in (links or {}).items():
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname = tarfile.SYMTYPE, target
            tar.addfile(entry)
    yield out.getvalue()


def copy(src: str, dest: str, **options: object) -> FileAction:
    merged = {"mode": -1, "timestamp": -1, "create_dest": True, "dir_contents": True, "wildcard": True, **options}
    return FileAction(input=-1, secondary_input=0, copy=Copy(src=src, dest=dest, **merged))  # type: ignore[arg-type]


def names(directory: Path) -> list[str]:
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*"))


async def unclaimed(digests: Sequence[Digest]) -> None:
    """Nothing is collected here."""
