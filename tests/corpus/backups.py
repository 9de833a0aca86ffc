"""Takes other people's Compose files through `docker backup`, the loss of the host, and `docker backup restore`.

Afterwards each container must be in the same state, with the same image, and the same files in its writable mounts.
If a command is refused, its advice is followed once.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.corpus import taming
from tests.corpus.looking import REST_S, containers
from tests.corpus.stand_ins import load_stand_ins
from tests.corpus.upgrades import ADVICE, FOLDER, Ending, UpgradeWorker, is_of_project, main
from tests.corpus.worker import Setup, serve
from tests.support.servers.registry import tool
from tests.support.trees import describe_tree


class BackupWorker(UpgradeWorker):
    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        os.environ["PATH"] = f"{Path(tool('restic')).parent}:{os.environ['PATH']}"
        os.environ.update(RESTIC_REPOSITORY="/var/repository", RESTIC_PASSWORD="trial", RESTIC_CACHE_DIR="/var/restic")
        subprocess.run([tool("restic"), "init"], stdout=subprocess.DEVNULL, check=True)

    def _exercise(self, name: str) -> Ending:
        self._fill_writable_mounts(containers(self._daemon))
        ending = Ending.PASSED
        if (done := self._run("backup")).returncode:
            ending, self._outcome.error = Ending.ADVISED, done.stderr
            for service, label in reversed(ADVICE.findall(done.stderr)):
                self._model["services"][service].setdefault("labels", {})["ishmael.snapshot"] = label
            self._write_compose_file()
            self._run("compose", "up", "--detach")
            done = self._run("backup")
        assert not done.returncode and "WARNING" not in done.stderr, done.stdout + done.stderr
        before = self._look()
        try:
            unsaved = re.findall(r"(\S+) \(read-only\)", done.stdout)
            self._lose_host([Path(path) for path in unsaved if path.startswith("/")])
            done = self._client("docker", "backup", "restore", name)
            consent = shlex.split(done.stderr.partition("outside the project, add: ")[2])
            done = self._client("docker", "backup", "restore", name, *consent) if consent else done
            assert not done.returncode, done.stdout + done.stderr
            folder, command = done.stdout.rpartition("Start it with: cd ")[2].split(" && ")
            done = self._client(*shlex.split(command))
            assert folder == str(FOLDER) and not done.returncode, done.stderr[-500:]
            try:
                self._daemon.wait_for(lambda: self._look() == before, REST_S)
            except AssertionError as error:
                after = self._look()
                raise AssertionError(
                    [(before[key], after.get(key)) for key in before if after.get(key) != before[key]]
                ) from error
        finally:
            load_stand_ins(self._daemon)
        return ending

    def _look(self) -> dict[str, Any]:
        seen: dict[str, Any] = {}
        for name, container in containers(self._daemon).items():
            if is_of_project(container):
                seen[name] = (
                    container["Image"],
                    container["State"]["Running"],
                    sorted(container["NetworkSettings"]["Networks"]),
                )
                for mount in container["Mounts"]:
                    source = Path(mount["Source"])
                    if mount["RW"] and (mount["Type"] == "volume" or source.is_relative_to(taming.REDIRECTED)):
                        seen[f"{name} {mount['Destination']}"] = (
                            describe_tree(source, times=False) if source.exists() else None
                        )
        return seen

    def _lose_host(self, unsaved: list[Path]) -> None:
        """Remove all objects, images and files. Only the folders that the backup has named as not saved come again."""
        self._daemon.wait_for(self._remove_objects, REST_S)
        for image in self._daemon.json("/images/json"):
            self._daemon.request("DELETE", f"/images/{image['Id']}?force=1")
        self._daemon.request("POST", "/undo/forget?all=1")
        assert self._daemon.json("/images/json") == []
        shutil.rmtree(taming.REDIRECTED)
        for path in unsaved:
            path.mkdir(parents=True, exist_ok=True)


if __name__ == "__main__":
    if sys.argv[-1].startswith("{"):
        serve(BackupWorker)
    else:
        sys.exit(main("tests.corpus.backups", __doc__))
