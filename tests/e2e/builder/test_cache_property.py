"""After any edit of its inputs, a build with the cache has the same files as a build from nothing.

ISHMAEL_SAMPLES sets the number of builds, and ISHMAEL_SEED another sequence of edits.
"""

import os
import shutil
import tarfile
from pathlib import Path
from random import Random

import pytest

from tests.sampling import SEED, sample_size
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine

pytestmark = [pytest.mark.root, pytest.mark.slow]
ROUNDS = sample_size(3, long=6)
PATHS = ("a.txt", "b.txt", "c.md", "d/a.txt", "d/b.md", "d/e/a.txt")
INSTRUCTIONS = (
    "COPY . /out/all",
    "COPY d /out/d",
    "COPY *.txt /out/texts/",
    "COPY --link d /out/linked",
    "COPY --chmod=700 --chown=7 d /out/d",
    "COPY --parents d/*/a.txt /out/parents/",
    "COPY --exclude=*.md . /out/some",
    "COPY --from=first /first/d /out/from",
    "RUN --mount=target=/m ls -R /m > /out/listing",
    "RUN --mount=source=d,target=/m,rw cp -a /m /out/mounted",
    "RUN --mount=from=first,source=/first/d,target=/m,rw cp -a /m /out/staged",
    "RUN echo $V > /out/value",
    "ENV V=1",
    "ENV V=2",
)
IGNORED = ("*.md", "**/*.md", "d/e", "a.txt", "**/a.txt", "!d/a.txt", "!**/b.md")


class Project:
    """A context that is edited at random.

    The Dockerfile and .dockerignore always have the same size and time. Other files get a new time when their content
    changes, because BuildKit's protocol does not send a file whose size and time are the same.
    """

    def __init__(self, folder: Path, random: Random) -> None:
        self.folder = folder
        self._random = random
        self._time_s = 1
        self._instructions = random.sample(INSTRUCTIONS, 8)
        self._ignored = ["#"] * 3
        (folder / "d/e").mkdir(parents=True)
        for path in PATHS:
            self._write(folder / path)

    def edit(self) -> None:
        random = self._random
        path, other = (self.folder / name for name in random.sample(PATHS, 2))
        match random.choice(("write", "chmod", "remove", "link", "move", "instruction", "ignore")):
            case "chmod" if path.is_file() and not path.is_symlink():
                path.chmod(random.choice((0o600, 0o644, 0o755)))
            case "remove":
                path.unlink(missing_ok=True)
            case "link" if path.parent != self.folder:  # a dangling link would fail `COPY *.txt`
                path.unlink(missing_ok=True)
                path.symlink_to(random.choice("xy"))
            case "move" if path.is_file():
                path.replace(other)
            case "instruction":
                self._instructions[random.randrange(len(self._instructions))] = random.choice(INSTRUCTIONS)
            case "ignore":
                self._ignored[random.randrange(len(self._ignored))] = random.choice(IGNORED)
            case _:
                self._write(path)

    def save(self) -> None:
        head = ["FROM scratch AS first", "COPY . /first", "FROM busybox AS second", "WORKDIR /out"]
        dockerfile = [*head, *self._instructions, "FROM scratch", "COPY --from=second /out /"]
        for name, lines in (
            ("Dockerfile", dockerfile),
            (".dockerignore", [".dockerignore", "Dockerfile", *self._ignored]),
        ):
            (self.folder / name).write_text("\n".join((*lines, "#")).ljust(1000, "#"))
            os.utime(self.folder / name, (1, 1))

    def _write(self, path: Path) -> None:
        path.unlink(missing_ok=True)
        path.write_text(self._random.choice("012"))
        self._time_s += 1
        os.utime(path, (self._time_s, self._time_s))


def built_files(engine: Engine, folder: Path, *options: str) -> dict[str, tuple[object, ...]]:
    archive = folder.parent / "result.tar"
    engine.cli("build", *options, "-o", f"type=tar,dest={archive}", str(folder))
    with tarfile.open(archive) as tar:
        return {
            entry.name: (
                entry.type,
                entry.mode,
                entry.uid,
                entry.linkname,
                entry.isreg() and tar.extractfile(entry).read(),
            )
            for entry in tar
        }


def test_a_cached_build_equals_an_uncached_one(engine: Engine, tmp_path: Path) -> None:
    """The builds from nothing come last, because `--no-cache` replaces the results that the others could reuse. Each
    has a folder with a new name, so that nothing of an earlier transfer is used either."""
    install_buildx(engine)
    random = Random(SEED)
    project, cached = Project(tmp_path / "project", random), {}
    for number in range(ROUNDS):
        for _ in range(random.randint(1, 3)):
            project.edit()
        project.save()
        copy = shutil.copytree(project.folder, tmp_path / f"copy{number}", symlinks=True)
        cached[copy] = built_files(engine, project.folder)
    for copy, files in cached.items():
        assert files == built_files(engine, copy, "--no-cache"), copy


def test_no_cache_sends_a_file_whose_size_and_time_are_unchanged(engine: Engine, tmp_path: Path) -> None:
    install_buildx(engine)
    for version in "12":
        (folder := tmp_path / version / "app").mkdir(parents=True)
        (folder / "Dockerfile").write_text("FROM scratch\nCOPY version /\n")
        (folder / "version").write_text(version)
        os.utime(folder / "version", (1, 1))
        assert built_files(engine, folder, "--no-cache")["version"][-1] == version.encode()
