"""Takes other people's Compose files through `docker backup`, the loss of the host, and `docker backup restore`.

Files get their paths and variations as in upgrades.py. On the new engine each container must be in the same state, with
the same image, and the same files in all its mounts. Only system paths, and what another project writes, may be
missing, if the backup has said so. A refusal must name a path, and its advice is followed once.
"""

import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.corpus.looking import REST_S
from tests.corpus.sources import SYSTEM_FOLDERS, Source, contents_by_use, is_data, losses
from tests.corpus.taming import Needs
from tests.corpus.upgrades import ADVICE, UpgradeWorker, main, output_of
from tests.corpus.worker import Setup, serve
from tests.support.servers.registry import tool


class BackupWorker(UpgradeWorker):
    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        os.environ["PATH"] = f"{Path(tool('restic')).parent}:{os.environ['PATH']}"
        os.environ.update(RESTIC_REPOSITORY="/repository", RESTIC_PASSWORD="trial", RESTIC_CACHE_DIR="/restic-cache")
        subprocess.run([tool("restic"), "init"], stdout=subprocess.DEVNULL, check=True)
        self._of_new_host = _entries() - {self._daemon.root, Path("/restic-cache")}

    def _exercise(self, name: str) -> None:
        output = self._back_up()
        sources, states = self._sources(), self._states()
        before = contents_by_use(sources, times=False)
        if self._project.has_accident:
            with self._project.accident():
                done = self._run("backup")
            if done.returncode:  # Otherwise this backup is the one that is restored.
                self._check_accident_is_named(done)
        system = [source for source in sources if source.is_system]
        may_be_lost = [source.path for source in sources if self._is_shared(source) and not source.writers]
        may_be_lost += [source.path for source in system]

        self._lose_host()
        self._restore(name, system)
        with contextlib.suppress(AssertionError):
            self._daemon.wait_for(lambda: self._states() == states, REST_S)
        assert self._states() == states, f"{states} has become {self._states()}"
        problems = list(losses(sources, before, contents_by_use(self._sources(), times=False), output, may_be_lost))
        assert not problems, "\n".join([*problems, output])

    def _back_up(self) -> str:
        """Return the output of a backup that has succeeded."""
        done = self._run("backup")
        undecided = [source for source in self._sources() if source.is_system and source.writers]
        if done.returncode or (ADVICE.search(done.stderr) and not undecided):
            self._follow_advice(done.stderr)
            if ADVICE.search(done.stderr):
                self._run("compose", "up", "--detach")
            excluded = [
                source for source in undecided if source.is_named_in(done.stderr) and "--exclude" in done.stderr
            ]
            done = self._run("backup", *(f"--exclude={source.path}" for source in excluded))
        assert not done.returncode, output_of(done)
        for line in done.stderr.splitlines():
            assert "WARNING" not in line or any(source.is_named_in(line) for source in undecided), output_of(done)
        return output_of(done)

    def _restore(self, name: str, system: list[Source]) -> None:
        """Restore and start the project. If that is refused, keep the system paths that it names."""
        restore = ("docker", "backup", "restore", "--yes", "--start", name)
        done = self._client(*restore, folder="/")
        if done.returncode:
            kept = [f"--folder={source.path}=" for source in system if source.is_named_in(done.stderr)]
            done = self._client(*restore, *kept, folder="/")
        assert not done.returncode, output_of(done)

    def _states(self) -> dict[str, Any]:
        return {
            name: (container["Image"], container["State"]["Running"], sorted(container["NetworkSettings"]["Networks"]))
            for name, container in self._containers().items()
        }

    def _lose_host(self) -> None:
        """Delete the engine's roots and all files of the case, and start a new engine. System paths come back empty."""
        mounts = (mount for container in self._containers().values() for mount in container["Mounts"])
        bound = {Path(mount["Source"]) for mount in mounts if mount["Type"] == "bind"}
        of_system = [path for path in bound if not is_data(path.resolve()) or Source(path.resolve()).is_system]
        needs = Needs({str(path): "folder" if path.is_dir() else "file" for path in of_system})
        self._daemon.wait_for(self._remove_objects, REST_S)
        self._daemon.stop()
        self._project.unmount_disk()
        for path in _entries() - self._of_new_host:
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
        self._daemon.root = self._daemon.root.with_name("new-daemon")  # The old supervisor may still be running.
        self._daemon.start()
        self._provide(needs)


def _entries() -> set[Path]:
    return {entry for folder in SYSTEM_FOLDERS for entry in Path(folder).iterdir()}


if __name__ == "__main__":
    if sys.argv[1:] and sys.argv[1].startswith("{"):
        serve(BackupWorker)
    else:
        sys.exit(main("tests.corpus.backups", __doc__))
