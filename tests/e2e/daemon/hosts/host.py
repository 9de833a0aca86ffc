"""A host named pequod, whose disk at /srv has the data root, the engine's configuration and the project `wiki`.

The disk is an image of a file system, because the engine tells folders apart by their inode numbers and times of
birth, which an archive would lose. Only the engine and the commands of `Host.run` see it at /srv.
"""

import contextlib
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from engine.lib.clock import SECOND_NS
from tests.support.backup.server import Server
from tests.support.engine import ROOT, Engine
from tests.support.servers.stepping_engine import OFFSET_VARIABLE

FOLDER = Path(__file__).parent
DISK_BYTES = 1 << 30
DOWNTIME_S = 60
PAGES, SETTINGS, LOGO = "/data/pages", "/config/settings", "/media/logo"
"""Files of the wiki's container: in a volume, in a bound folder, and in a folder that snapshots leave out."""


class HostEngine(Engine):
    """The engine of such a host, with a clock that can be set back."""

    module = "tests.support.servers.stepping_engine"

    def __init__(self, disk: Path, source: Path, clock_offset_ns: int) -> None:
        super().__init__("--data-root=/srv/data", "--config-file=/srv/etc/ishmael/daemon.json")
        self.source = source
        self.data_root = disk / "data"
        script = 'mount --bind "$0" /srv && mount --make-rshared / && hostname pequod && exec "$@"'
        self.enter_host = ("unshare", "--uts", "--mount", "--propagation=slave", "sh", "-c", script, str(disk))
        (self.root / "clock").write_bytes(clock_offset_ns.to_bytes(8, "little", signed=True))

    @property
    def process_environment(self) -> dict[str, str]:
        return {**os.environ, OFFSET_VARIABLE: str(self.root / "clock")}


class Host(Server):
    """Commands start in /srv/wiki if it exists. The repository of restic is in `folder`, beside the disk."""

    def run(self, script: str, code: int = 0) -> str:
        return super().run(f"cd /srv; [ ! -d wiki ] || cd wiki\n{script}", code)

    def rows(self, path: str) -> list[str]:
        """Return the lines of a file, as the wiki's running container reads them."""
        return self.engine.out("exec", "wiki-app-1", "/wiki", "print", path).splitlines()

    def append(self, row: str) -> None:
        """Let the wiki's container add a row to its volume and to its bound folder."""
        self.engine.cli("exec", "wiki-app-1", "/wiki", "append", PAGES, row, "append", SETTINGS, row)

    def store_disk(self, archive: Path) -> None:
        """Stop the engine as a shutdown does, and pack a copy of the disk."""
        self.engine.stop()
        self.engine.end_supervisor()
        disk, copy = self.folder / "disk", self.folder / "copy/disk.img"
        copy.parent.mkdir()
        (self.engine.data_root / "reserve").unlink()
        _run("sync", "--file-system", disk)
        _run("fstrim", disk)  # The contents of deleted files would be packed too.
        _run("fsfreeze", "--freeze", disk)
        try:
            _run("cp", "--sparse=always", self.folder / "disk.img", copy)
        finally:
            _run("fsfreeze", "--unfreeze", disk)
        _run("tune2fs", "-M", "/srv", copy)
        _pack(archive, copy)

    def store_repository(self, archive: Path) -> None:
        _pack(archive, self.folder / "repository")


@contextlib.contextmanager
def running_host(archive: Path | None = None, *, source: Path = ROOT) -> Iterator[Host]:
    """Run a host during the block.

    Args:
        archive: A stored disk, or a stored repository for a host with an empty disk. With a stored disk, the engine's
            clock shows a minute after the shutdown, so nothing has expired, however old the archive is.
        source: The source tree of the engine and its plugins.
    """
    with tempfile.TemporaryDirectory(prefix="ishmael-host-") as name, contextlib.ExitStack() as stack:
        folder = Path(name)
        disk, image = folder / "disk", folder / "disk.img"
        if archive is not None:
            _run("tar", "-xJf", archive, "-C", folder)
        is_stored = image.exists()
        offset_ns = image.stat().st_mtime_ns + DOWNTIME_S * SECOND_NS - time.time_ns() if is_stored else 0
        if not is_stored:
            image.touch()
            os.truncate(image, DISK_BYTES)
            _run("mkfs.ext4", "-q", "-O", "^has_journal", "-N", "4096", image)
        disk.mkdir()
        _run("mount", "-o", "loop", image, disk)
        stack.callback(_run, "umount", "--lazy", disk)
        if not is_stored:
            (disk / "etc/ishmael").mkdir(parents=True)
            (disk / "etc/ishmael/daemon.json").write_text("{}")
        engine = stack.enter_context(contextlib.closing(HostEngine(disk, source, offset_ns)))
        try:
            engine.add_uplink()
            engine.start()
            yield Host(engine, folder)
        except BaseException:
            print(engine.log_tails())
            raise


def _pack(archive: Path, path: Path) -> None:
    _run("tar", "--numeric-owner", "--sparse", "-cJf", archive, "-C", path.parent, path.name)


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
