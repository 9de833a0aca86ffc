"""Puts a Dockerfile on the stand-in, and gives it a context with what it copies."""

import contextlib
import json
import os
import re
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.corpus.stand_ins import BUILD_BASE, known_user

DOWNLOAD = "downloaded.txt"
"""The file of the context that takes the place of each URL."""
_URL = re.compile(r"(https?://|git@|\$\{?\w*(?i:url))[^\s\"]+")


def instructions(text: str) -> Iterator[str]:
    """Yield each instruction with its further lines and here-documents. Comments go, and with them `# syntax`."""
    lines = iter(text.splitlines())
    code = (line for line in lines if line.strip() and not line.lstrip().startswith("#"))
    for first in code:
        whole = [first.lstrip()]
        while whole[-1].rstrip().endswith("\\"):
            whole[-1] = whole[-1].rstrip()
            whole.append(next(code, ""))
        for end in re.findall(r"(?<!<)<<-?[\"']?([A-Za-z_]\w*)", " ".join(whole)):
            for line in lines:
                whole.append(line)
                if line.strip() == end:
                    break
        if re.match(r"[A-Za-z]", first.lstrip()):
            yield "\n".join(whole)


@dataclass
class _Stage:
    """A stage of a build.

    Attributes:
        user: Its last `USER` instruction.
        products: The paths that other stages take from it.
    """

    name: str
    lines: list[str] = field(default_factory=list)
    user: str = ""
    has_programs: bool = True
    products: list[str] = field(default_factory=list)

    def text(self) -> str:
        make = f"RUN {json.dumps(['/stand-in/make', *self.products])}"
        added = ["USER 0", make, self.user] if self.user else [make]
        return "\n".join(self.lines + (added if self.products and self.has_programs else []))


class TamedDockerfile:
    """A Dockerfile in which each image is the stand-in, and no step has a network or an entitlement.

    Args:
        text: The original.
        arguments: The build's arguments.
        links: The named contexts that stay, each with its new name.

    Attributes:
        sources: The paths and patterns that it takes from the context.
    """

    def __init__(self, text: str, arguments: Mapping[str, str] = {}, links: Mapping[str, str] = {}) -> None:
        self.sources: list[str] = []
        self._variables = {"TARGETARCH": "amd64", "TARGETOS": "linux"}
        self._arguments = arguments
        self._links = {name.lower(): _Stage(new_name) for name, new_name in links.items()}
        self._head = _Stage("")
        self._images = _Stage("other-images", [f"FROM {BUILD_BASE} AS other-images"])
        self._stages: list[_Stage] = []
        for instruction in instructions(text):
            tamed = self._tame(instruction)
            (self._stages[-1] if self._stages else self._head).lines.append(tamed)

    def text(self) -> str:
        return "\n".join(stage.text() for stage in (self._head, self._images, *self._stages)) + "\n"

    def taken_from(self, link: str) -> list[str]:
        """Return the paths that it takes from the named context with this new name."""
        return [path for stage in self._links.values() if stage.name == link for path in stage.products]

    def produce(self, target: str, paths: list[str]) -> None:
        """Let a stage make the paths that another build takes from it. Without a name, it is the last one."""
        for stage in [stage for stage in self._stages if target.lower() in (stage.name, "")][-1:]:
            stage.products += paths

    def _tame(self, line: str) -> str:
        verb, *words = line.replace("\\\n", " ").split()
        operands = [self._expand(word.strip('[],"')) for word in words if not word.startswith("--")]
        match verb.upper():
            case "ARG" | "ENV":
                self._variables |= {name: self._expand(value) for name, value in re.findall(r"(\w+)=(\S+)", line)}
            case "FROM" if operands:
                return self._begin_stage(operands)
            case "USER" if operands and self._stages:
                line = self._stages[-1].user = f"USER {known_user(operands[0]) or 'app'}"
            case "COPY" | "ADD":
                line = re.sub(r"(?<=--chown=)\S+", lambda owner: known_user(self._expand(owner[0])) or "app", line)
                if "<<" not in line:
                    line = re.sub(r"--(checksum|keep-git-dir)\S*", "", _URL.sub(DOWNLOAD, line))
                    return self._take(line, [path for path in operands[:-1] if "://" not in path])
            case "SHELL":
                line = re.sub(r'"[^"]*"', '"/bin/bash"', line, count=1)
            case "RUN":
                line = re.sub(r'^(\w+\s+)\[(?=\s*")', r'\1["/bin/sh", ', line)
                line = re.sub(r"--(security|device)=\S+|--network=host|,required(=true)?", "", line)
                return re.sub(r"--mount=\S+", lambda mount: self._tame_mount(mount[0]), line)
        return line

    def _begin_stage(self, operands: list[str]) -> str:
        parent = self._stage(operands[0])
        stage = _Stage(operands[2].lower() if operands[2:] else f"stage-{len(self._stages)}")
        stage.user = parent.user if parent else ""
        stage.has_programs = parent.has_programs if parent else operands[0] != "scratch"
        self._stages.append(stage)
        return f"FROM {parent.name if parent else BUILD_BASE if stage.has_programs else 'scratch'} AS {stage.name}"

    def _tame_mount(self, mount: str) -> str:
        return self._take(mount, list(map(self._expand, re.findall(r"(?:source|src)=([^,]+)", mount))))

    def _take(self, text: str, paths: list[str]) -> str:
        """Note the paths that an instruction or mount takes from the context or a stage, and rename that stage."""
        source = re.search(r"(?<=from=)[^\s,]+", text)
        if not source:
            self.sources += [os.path.normpath(f"/{path}").lstrip("/") or "." for path in paths]
            return text
        stage = self._stage(self._expand(source[0])) or self._images
        stage.products += paths
        return text[: source.start()] + stage.name + text[source.end() :]

    def _stage(self, name: str) -> _Stage | None:
        if name.lower() in self._links:
            return self._links[name.lower()]
        return next((stage for n, stage in enumerate(self._stages) if name.lower() in (stage.name, str(n))), None)

    def _expand(self, text: str) -> str:
        def value(match: re.Match[str]) -> str:
            name = match[1] or match[3]
            return self._arguments.get(name) or self._variables.get(name) or match[2] or ""

        return re.sub(r"\$\{(\w+)(?::?-([^}]*))?\}|\$(\w+)", value, text).strip("\"'")[:1000]


def make_context(folders: Sequence[Path], sources: list[str], context: Path) -> None:
    """Copy the first of the folders that has most of the sources, and invent the others."""

    def has(folder: Path, source: str) -> bool:
        return source == "." or any(folder.glob(source.replace("**", "*")))

    shutil.copytree(max(folders, key=lambda folder: sum(has(folder, s) for s in sources)), context, symlinks=True)
    for source in (DOWNLOAD, *sources):
        path = context / re.sub(r"[*?]+", "x", source)
        path = path if "." in path.name else path / "invented"
        if not has(context, source) and path.resolve().is_relative_to(context):
            with contextlib.suppress(FileExistsError, NotADirectoryError):
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text("invented\n")
                os.utime(path, (0, 0))
