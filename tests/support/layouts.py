"""Spreads a data root over disks as an administrator might, and plants files and mounts that are not the engine's.

With ISHMAEL_LAYOUT=SEED, every engine under test gets a random layout, unless its test has prepared the data root.
"""

import os
import random
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

from engine.drivers.linux.host.user_paths import mount_points

SEED = os.environ.get("ISHMAEL_LAYOUT", "")
SCRATCH_FOLDERS = ("tmp", "trash")
FOLDERS = (
    *"archive builds cache-mounts containers content kept layers plugins rootfs snapshots supervisor volumes".split(),
    *SCRATCH_FOLDERS,
)
KINDS = ("folder", "bind", "disk", "link", "link to a disk")
PLANTED_FILE = "+notes"
PLANTED_FOLDER = "+foreign"
_PRIVATE_FOLDERS = (".kept", ".snapshots", ".tmp", ".trash")
_DISK_BYTES = 16 << 30
_TEXT = "not the engine's"


def entries(data_root: Path, folder: str) -> list[Path]:
    """Return what the engine has in a folder of its data root, with the parts of that folder on other disks."""
    places = [data_root / folder, *data_root.glob(f"*/.{folder}")]
    ignored = (PLANTED_FILE, PLANTED_FOLDER, *_PRIVATE_FOLDERS)
    return [path for place in places if place.exists() for path in place.iterdir() if path.name not in ignored]


class Layout:
    """The disks of one data root.

    Attributes:
        mounts: The mount points that it has made.
    """

    def __init__(self, data_root: Path) -> None:
        self._data_root = data_root
        self._outside = Path(tempfile.mkdtemp(prefix="ishmael-disks-"))
        self._planted: list[Path] = []
        self.mounts: set[str] = set()

    def randomize(self, seed: str) -> None:
        """Choose a kind for every folder. Half of the data roots are on btrfs, where there are subvolumes too."""
        choices = random.Random(seed)
        available: tuple[str, ...] = KINDS
        if choices.random() < 0.5:
            self.mount(self._formatted("mkfs.btrfs"), self._data_root)
            available += ("subvolume", "subvolume")
        kinds = {folder: choices.choice(available) for folder in FOLDERS}
        print(f"layout of {self._data_root}: {kinds}")
        self.arrange(kinds)

    def arrange(self, kinds: Mapping[str, str]) -> None:
        """Create the folders of a new data root, and plant foreign things in each."""
        self._data_root.mkdir(exist_ok=True)
        (self._data_root / "lock").touch(0o600)  # Without it, the engine refuses folders with foreign files.
        for folder, kind in kinds.items():
            path = self._data_root / folder
            self.place(path, kind)
            (path / PLANTED_FILE).write_text(_TEXT)
            if folder not in SCRATCH_FOLDERS:
                mounted = path / PLANTED_FOLDER / "_data"
                self.place(mounted, "bind")
                (mounted / PLANTED_FILE).write_text(_TEXT)
                self._planted += [path / PLANTED_FILE, mounted / PLANTED_FILE]

    def place(self, path: Path, kind: str) -> None:
        """Make an empty folder of one of the KINDS, or a subvolume."""
        match kind:
            case "folder":
                path.mkdir()
            case "bind":
                self.mount(self.new_folder(), path)
            case "disk":
                self.mount(self._formatted("mkfs.ext4"), path)
            case "link":
                path.symlink_to(self.new_folder())
            case "link to a disk":
                path.symlink_to(self._formatted("mkfs.ext4"))
            case _:
                assert kind == "subvolume", kind
                _run("btrfs", "subvolume", "create", path)

    def new_folder(self) -> Path:
        """Return an empty folder outside the data root. With `mount`, it stands for a disk that can come and go."""
        return Path(tempfile.mkdtemp(dir=self._outside))

    def _formatted(self, mkfs: str) -> Path:
        """Return an empty folder on a new file system."""
        mount_point = self.new_folder()
        image = mount_point.with_suffix(".img")
        image.touch()
        os.truncate(image, _DISK_BYTES)
        _run(mkfs, "-q", image)
        self.mount(image, mount_point, "-oloop")
        (mount_point / "folder").mkdir()
        return mount_point / "folder"

    def mount(self, source: str | Path, target: Path, *options: str) -> None:
        """Mount a disk, by default as a bind. Like a real one, it is shared, but not with its source."""
        target.mkdir(parents=True, exist_ok=True)
        _run("mount", *(options or ("--bind",)), "--make-private", source, target)
        _run("mount", "--make-shared", target)
        self.mounts.add(str(target.resolve()))

    def unmount(self, target: Path) -> None:
        _run("umount", "--lazy", target)

    def damage(self) -> list[str]:
        """Return a sentence for each planted file that was changed, or is no longer at its path."""
        damaged = (path for path in self._planted if not path.exists() or path.read_text() != _TEXT)
        return [f"the foreign file {path} was changed or is gone" for path in damaged]

    def close(self) -> None:
        """Unmount and delete the disks."""
        while mounted := self.mounts.intersection(mount_points()):
            self.unmount(Path(min(mounted, key=len)))
        shutil.rmtree(self._outside)


def _run(*command: str | Path) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done
