"""Finds Compose files, Dockerfiles, bake files and `docker run` lines in a folder with repositories."""

import enum
import hashlib
import re
import shlex
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import yaml

FILE_BYTES_MAX = 300_000
YAML_VALUES_MAX = 50_000
"""Aliases let a small file stand for any number of values."""
_DOCKERFILE = re.compile(r"(?i)(.*\.)?dockerfile([.-](?!j2|.*ignore|md|te?mpl)[\w.-]+)?")
_CODE_BLOCK = re.compile(r"(?ms)^[ \t]*```[^\n]*\n(.*?)^[ \t]*```")
_RUN_LINE = re.compile(r"(?m)^[ \t]*(?:[$#] )?(?:sudo )?docker (?:container )?run ((?:.*\\[ \t]*\n)*.*)")
_SWITCHES = frozenset(
    "detach interactive tty rm init privileged read-only publish-all no-healthcheck oom-kill-disable quiet sig-proxy "
    "use-api-socket help disable-content-trust".split()
)
_LONG_NAMES = {
    "a": "attach", "c": "cpu-shares", "d": "detach", "e": "env", "h": "hostname", "i": "interactive", "l": "label",
    "m": "memory", "p": "publish", "P": "publish-all", "q": "quiet", "t": "tty", "u": "user", "v": "volume",
    "w": "workdir", "net": "network", "net-alias": "network-alias",
}  # fmt: skip


class Kind(enum.StrEnum):
    COMPOSE = "Compose files"
    RUN = "`docker run` lines"
    DOCKERFILE = "Dockerfiles"
    BAKE = "bake files"

    @property
    def is_build(self) -> bool:
        return self in (Kind.DOCKERFILE, Kind.BAKE)


class Case(msgspec.Struct, frozen=True):
    """A file, or a block or line of a guide.

    Attributes:
        path: That of the file or guide. It begins with the repository's folder.
        text: For a `docker run` line, what follows these two words.
    """

    kind: Kind
    path: str
    text: str

    @property
    def name(self) -> str:
        """A name that equal texts have in common, and that is valid for a project."""
        return "c" + hashlib.sha256(self.text.encode()).hexdigest()[:9]

    @property
    def repository(self) -> str:
        return self.path.partition("/")[0]


class RunLine(NamedTuple):
    """The words of a `docker run` line. Options have their long names, and a switch has the value `true`."""

    options: list[tuple[str, str]]
    image: str
    command: list[str]


class _Loader(yaml.CSafeLoader):
    """Ignores the tags `!reset` and `!override`, and reads `22:22` and `no` as strings, as Compose does."""

    yaml_implicit_resolvers = {  # noqa: RUF012  # PyYAML's own class attribute
        first: [(tag, pattern) for tag, pattern in resolvers if tag.endswith((":null", ":merge"))]
        for first, resolvers in yaml.CSafeLoader.yaml_implicit_resolvers.items()
    }


_Loader.add_constructor("!reset", lambda loader, node: None)
_Loader.add_constructor("!override", lambda loader, node: None)
_Loader.add_implicit_resolver("tag:yaml.org,2002:bool", re.compile("^(?i:true|false)$"), list("tTfF"))
_Loader.add_implicit_resolver("tag:yaml.org,2002:int", re.compile(r"^-?(0[0-7]*|[1-9]\d*)$"), list("-0123456789"))


def parse_compose(text: str) -> dict[str, Any] | None:
    """Return the document with those services that can run, or None if it has none."""
    try:
        document = yaml.load(text, _Loader)
    except yaml.YAMLError, ValueError:
        return None
    if not isinstance(document, dict) or not isinstance(document.get("services"), dict) or _is_huge(document):
        return None
    services = {
        str(name): service
        for name, service in document["services"].items()
        if isinstance(service, dict) and service.keys() & {"image", "build", "extends", "provider"}
    }
    return document | {"services": services} if services else None


def _is_huge(document: object) -> bool:
    pending = [document]
    for _ in range(YAML_VALUES_MAX):
        if not pending:
            return False
        value = pending.pop()
        if isinstance(value, dict | list):
            pending += value.values() if isinstance(value, dict) else value
    return True


def parse_run_line(text: str) -> RunLine | None:
    """Split a line into words, without a shell. Return None if it has no image."""
    text = re.sub(r"\\[ \t]*\n|`#[^`]*`", " ", text)
    text = re.sub(r"\$\(id -[ug][^)]*\)|`id -[ug]`", "1000", text)
    text = re.sub(r"\$\(pwd\)|`pwd`", "$PWD", text)
    # Each placeholder gets its own value. Otherwise two paths would share a volume, and chance decides which fills it.
    text = re.sub(r"\$\([^)]*\)|<[\w -]+>", lambda placeholder: f"value{placeholder.start()}", text)
    try:
        words = shlex.split(text, comments=True)
    except ValueError:
        return None
    options = []
    while words and words[0].startswith("-"):
        word = words.pop(0)
        if re.fullmatch(r"-[diPqt][a-zA-Z]+", word):
            word, words = word[:2], [f"-{word[2:]}", *words]
        name, has_value, value = word[2:].partition("=") if word[1:2] == "-" else (word[1:2], word[2:], word[2:])
        name = _LONG_NAMES.get(name, name)
        if not has_value:
            value = "true" if name in _SWITCHES or not words else words.pop(0)
        options.append((name, value if word[1:2] == "-" else value.removeprefix("=")))
    return RunLine(options, words[0], words[1:]) if words and re.match(r"[a-z$]", words[0]) else None


def find_cases(folder: Path) -> list[Case]:
    """Return each different text once."""
    cases: dict[str, Case] = {}
    for path in sorted(folder.rglob("*")):
        if path.is_file() and not path.is_symlink() and path.stat().st_size <= FILE_BYTES_MAX:
            for kind, text in _texts(path):
                case = Case(kind, str(path.relative_to(folder)), text)
                cases.setdefault(case.name, case)
    return list(cases.values())


def _texts(path: Path) -> Iterator[tuple[Kind, str]]:
    if path.suffix in (".yml", ".yaml", ".md", ".mdx"):
        text = path.read_text(errors="replace")
        is_guide = path.suffix.startswith(".md")
        for block in map(textwrap.dedent, _CODE_BLOCK.findall(text)) if is_guide else [text]:
            if "services:" in block and parse_compose(block):
                yield Kind.COMPOSE, block
            elif is_guide:
                yield from ((Kind.RUN, line) for line in _RUN_LINE.findall(block) if parse_run_line(line))
    elif path.name in ("docker-bake.hcl", "docker-bake.json"):
        yield Kind.BAKE, path.read_text(errors="replace")
    elif _DOCKERFILE.fullmatch(path.name):
        text = path.read_text(errors="replace")
        is_for_windows = re.search(r"(?im)^# *escape *= *`", text)
        if re.search(r"(?im)^FROM ", text) and not is_for_windows:
            yield Kind.DOCKERFILE, text
