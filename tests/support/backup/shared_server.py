"""A server on which root and a second user have projects, and root runs `docker backup --all`."""

import json
import shlex
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.backup.server import Server
from tests.support.engine import Engine, running_engine
from tests.support.upgrade.shared_host import ALICE


class SharedServer(Server):
    """The second user's account exists only in the mount namespace of each command. Her home is `alice`."""

    def __init__(self, engine: Engine, folder: Path, *, is_current: bool) -> None:
        super().__init__(engine, folder, is_current=is_current)
        self._passwd = engine.root / "passwd"
        self._passwd.write_text(f"{Path('/etc/passwd').read_text()}alice:x:{ALICE}:{ALICE}::{folder}/alice:/bin/sh\n")
        engine.root.chmod(0o755)

    def add_home(self) -> None:
        self.run(f"mkdir -p alice; cp -a $DOCKER_CONFIG alice/.docker; chown -hR {ALICE} alice")

    def write(self, path: str, content: object) -> None:
        file = self.folder / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(content if isinstance(content, str) else json.dumps(content))

    def night(self, options: str = "", code: int = 0) -> str:
        script = f"mount --bind {self._passwd} /etc/passwd && exec docker backup --all {options}"
        return self.run(f"unshare --mount sh -c {shlex.quote(script)}", code)

    def saved(self, project: str) -> str:
        """Return the paths in the last backup of a project."""
        return self.run(f"restic ls --tag project={project} latest")

    def texts(self) -> list[str]:
        """Return the summaries that webhooks have been offered so far."""
        options = ("--since=1", f"--until={time.time():.6f}", "--filter=event=update_reported", "--format=json")
        events = map(json.loads, self.engine.out("events", *options).splitlines())
        return [event["Actor"]["Attributes"]["text"] for event in events]


@contextmanager
def shared_server(folder: Path, *flags: str, is_current: bool = False) -> Iterator[SharedServer]:
    """Run an engine whose configuration is in `folder/etc/ishmael`. Other users must be able to enter `folder`."""
    config = folder / "etc/ishmael/daemon.json"
    config.parent.mkdir(parents=True, exist_ok=True)
    config.write_text("{}")
    with running_engine(f"--config-file={config}", *flags) as engine:
        yield SharedServer(engine, folder, is_current=is_current)


def lose_everything(site: Path) -> None:
    lost = site / "lost"
    lost.mkdir()
    for path in set(site.iterdir()) - {lost, site / "repository"}:
        path.rename(lost / path.name)
