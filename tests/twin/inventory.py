"""The objects and the data that a daemon has, under names that both daemons have in common."""

import re
from collections import defaultdict
from pathlib import Path
from typing import Any

from tests.support.engine import Daemon

_ANONYMOUS = re.compile(r"[0-9a-f]{64}")
_ALIAS = re.compile(r"anonymous\d+[-\w]*|<root>")


def inventory(daemon: Daemon) -> dict[str, str]:
    """Return a key for each object, such as `volume va`, and for each file of a volume, with the file's content."""
    containers = daemon.json("/containers/json?all=1")
    found = {f"container {min(row['Names'], key=len)[1:]}": "" for row in containers if row["Names"]}
    found |= {f"network {row['Name']}": "" for row in daemon.json("/networks")}
    found |= {f"image {tag}": "" for row in daemon.json("/images/json") for tag in row["RepoTags"] or ()}
    for volume in daemon.json("/volumes")["Volumes"] or ():
        found[f"volume {volume['Name']}"] = ""
        folder = Path(volume["Mountpoint"])
        # A volume with options is a mount in the daemon's own namespace, and one of a swarm has no folder.
        for path in () if volume.get("Options") or not volume["Mountpoint"] else folder.rglob("*"):
            content = path.read_text(errors="backslashreplace") if path.is_file() else ""
            found[f"file {volume['Name']}/{path.relative_to(folder)}"] = content
    return found


class VolumeAliases:
    """Names each anonymous volume after the step and the mount that created it, such as `anonymous3-data`."""

    def __init__(self) -> None:
        self._names: defaultdict[Daemon, dict[str, str]] = defaultdict(dict)
        """The real names by their aliases."""

    def of(self, daemon: Daemon) -> list[str]:
        """Return the aliases of all anonymous volumes that a daemon has had, oldest first."""
        return list(self._names[daemon])

    def add_new_volumes(self, daemon: Daemon, step: int) -> None:
        names = self._names[daemon]
        volumes = (volume["Name"] for volume in daemon.json("/volumes")["Volumes"] or ())
        new = [name for name in volumes if _ANONYMOUS.fullmatch(name) and name not in names.values()]
        rows = daemon.json("/containers/json?all=1") if new else ()
        # dockerd gives no name for an anonymous volume of `Binds`, but its path has it.
        mounts = (mount for row in rows for mount in row["Mounts"] or ())
        targets = {mount.get("Name") or Path(mount["Source"]).parent.name: mount["Destination"] for mount in mounts}
        names.update(sorted((f"anonymous{step}{targets.get(name, '').replace('/', '-')}", name) for name in new))

    def shown(self, daemon: Daemon, value: Any) -> Any:
        """Return a JSON value with aliases in place of the names."""
        return _replaced(value, _ANONYMOUS, {name: alias for alias, name in self._names[daemon].items()})

    def resolved(self, daemon: Daemon, value: Any) -> Any:
        """Return a JSON value with the daemon's names in place of the aliases, and its folder for `<root>`."""
        return _replaced(value, _ALIAS, self._names[daemon] | {"<root>": str(daemon.root)})


def _replaced(value: Any, pattern: re.Pattern[str], words: dict[str, str]) -> Any:
    if isinstance(value, dict):
        return {_replaced(key, pattern, words): _replaced(item, pattern, words) for key, item in value.items()}
    if isinstance(value, list):
        return [_replaced(item, pattern, words) for item in value]
    return pattern.sub(lambda match: words.get(match[0], match[0]), value) if isinstance(value, str) else value
