"""Judges what has become of the files behind a project's mounts, by what a user can see.

The lists of paths repeat docs/reference/upgrades.md on purpose. A judge that asked the engine which paths are data
would agree with each of its mistakes.
"""

import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.engine import Daemon
from tests.support.trees import describe_tree

LABEL = "ishmael.snapshot"
ROWS = "rows"
"""The file that each folder gets."""
_NO_DATA = re.compile(r"/(dev|proc|sys|run(?!/media(/|$))|etc/(localtime|timezone)|(usr/)?lib/modules)(/|$)")
_SYSTEM_TREE = re.compile(
    r"/(bin|boot|efi|lib|lib32|lib64|libx32|nix|root/\.ssh|sbin|snap|usr|var/spool/cron|var/log/journal"
    r"|var/lib/(apt|containerd|docker|dpkg|rpm|systemd)"
    r"|etc/(ssh|ssl|systemd|cron[^/]*|sudoers\.d|pam\.d|restic|ishmael))(/|$)"
)
SYSTEM_FOLDERS = """
    / /etc /home /media /mnt /opt /root /srv /tmp /var /var/cache /var/home /var/lib /var/log /var/spool /var/tmp
""".split()
_NEGATION = re.compile(r"(?i)\b(not|left out|leaves out|undecided|omitted)\b")

Contents = dict[str, tuple[object, ...]]


@dataclass
class Source:
    """A volume, folder or file with data, which a project mounts.

    Attributes:
        path: Its real path.
        names: What a message may call it: its paths, or the name of its volume.
        uses: The container and the destination of each mount.
        writers: The containers that mount it writable.
        is_left_out: A label has one of its destinations as `-PATH`.
    """

    path: Path
    names: set[str] = field(default_factory=set)
    uses: set[tuple[str, str]] = field(default_factory=set)
    writers: set[str] = field(default_factory=set)
    is_left_out: bool = False

    @property
    def is_system(self) -> bool:
        is_file_of_etc = self.path.parent == Path("/etc") and not self.path.is_dir()
        return is_file_of_etc or str(self.path) in SYSTEM_FOLDERS or bool(_SYSTEM_TREE.match(str(self.path)))

    @property
    def rows(self) -> Path:
        """The file that the trial fills, and that a bad release overwrites."""
        return self.path / ROWS if self.path.is_dir() else self.path

    def fill(self) -> None:
        self.rows.write_text(f"ROWS={self.path}\n")
        self.rows.chmod(0o666)

    def contents(self, others: Iterable[Source], *, times: bool) -> Contents:
        """Describe the files, without those of the other sources inside it. Of a system folder, only `rows` counts."""
        if not self.path.exists() or (self.is_system and not self.rows.exists()):
            return {}
        tree = describe_tree(self.rows if self.is_system else self.path, times=times)
        inner = [other.path for other in others if self.path in other.path.parents]
        return {name: entry for name, entry in tree.items() if not any(map((self.path / name).is_relative_to, inner))}

    def is_named_in(self, text: str) -> bool:
        return any(is_named(name, text) for name in self.names)

    def is_named_as_missing(self, output: str) -> bool:
        """Whether a line denies something about it. Indented lines belong to the line above."""
        return any(_NEGATION.search(line) and self.is_named_in(line) for line in re.split(r"\n(?![ \t])", output))


def is_named(name: str, text: str) -> bool:
    """Whether the text has the name, and not only a longer one that contains it."""
    return bool(re.search(rf"(?<![\w/.]){re.escape(name)}(?![\w/-]|\.\w)", text))


def is_data(path: Path) -> bool:
    """Whether a real path is more than a socket, a device, the time zone or a view of the kernel."""
    return not _NO_DATA.match(str(path)) and (path.is_dir() or path.is_file() or not path.exists())


def find_sources(daemon: Daemon, containers: dict[str, Any], services: dict[str, Any]) -> list[Source]:
    """Return the sources of the containers' mounts. Labels are read from `services`, as in a Compose file."""
    sources: dict[Path, Source] = {}
    for name, container in containers.items():
        service = services[container["Config"]["Labels"]["com.docker.compose.service"]]
        label = service.get("labels", {}).get(LABEL, "").split(",")
        for mount in container["Mounts"]:
            names = set()
            path = mount["Source"] if mount["Type"] in ("bind", "volume") else ""
            if mount["Type"] == "volume":
                options = daemon.json(f"/volumes/{mount['Name']}")["Options"] or {}
                path = "" if options.get("type") == "tmpfs" else options.get("device", path)
                names = {mount["Name"], *re.findall(r"^([0-9a-f]{12})[0-9a-f]{52}$", mount["Name"])}
            if path and is_data(real_path := Path(path).resolve()):
                source = sources.setdefault(real_path, Source(real_path))
                source.names |= {path, str(real_path), *names}
                source.uses.add((name, mount["Destination"]))
                source.writers |= {name} if mount["RW"] else set()
                source.is_left_out |= f"-{mount['Destination']}" in label
    return list(sources.values())


def contents_by_use(sources: Collection[Source], *, times: bool) -> dict[tuple[str, str], Contents]:
    """Return what each container has at each destination."""
    return {use: source.contents(sources, times=times) for source in sources for use in source.uses}


def losses(
    sources: Iterable[Source],
    before: dict[tuple[str, str], Contents],
    after: dict[tuple[str, str], Contents],
    output: str,
    may_be_lost: Collection[Path],
) -> Iterator[str]:
    """Yield a sentence for each source whose files differ, unless it may be lost and the output says that it is."""
    for source in sources:
        differing = {
            name
            for use in source.uses
            for name in before[use].keys() | after.get(use, {}).keys()
            if before[use].get(name) != after.get(use, {}).get(name)
        }
        if differing and not source.is_named_as_missing(output):
            yield f"{source.path} has not come back, and the output does not say so: {sorted(differing)}"
        elif differing and source.path not in may_be_lost:
            yield f"{source.path} is ordinary data, and has not come back: {sorted(differing)}"
