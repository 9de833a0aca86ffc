"""The output of a build says why the first step of each chain was not cached."""

import os
import re
from pathlib import Path

import pytest

from tests.support.builds.buildx import build
from tests.support.builds.classic import write
from tests.support.clients.buildx import install_current_buildx
from tests.support.engine import Engine

pytestmark = pytest.mark.root
DOCKERFILE = """FROM busybox AS tools
ARG TOKEN
RUN echo $TOKEN > /tool
FROM busybox
COPY src /src
RUN cat /src/* > /all
COPY --link --from=tools /tool /
RUN true
"""
FILES = {"Dockerfile": DOCKERFILE, **{f"src/{number}.py": "same" for number in range(30)}, "src/app.py": "old"}


@pytest.fixture
def project(engine: Engine, tmp_path: Path) -> Path:
    install_current_buildx(engine)
    engine.post("/build/prune?all=1")
    return write(tmp_path / tmp_path.name, FILES)


def reasons(engine: Engine, folder: Path, *options: str) -> dict[str, str]:
    """Build, and return the reasons by the first two words of their instructions."""
    output = build(engine, folder, *options)
    names = dict(re.findall(r"(?m)^(#\d+) \[[^]]*\] (\S+ \S+)", output))
    lines = re.findall(r"(?m)^(#\d+) \S+ not cached: (.*)", output)
    assert len(lines) == len(dict(lines)), output
    return {names[number]: reason for number, reason in lines}


def test_each_chain_names_what_has_changed(engine: Engine, project: Path) -> None:
    new = "the cache has no result of this instruction"
    assert reasons(engine, project) == {"RUN echo": new, "COPY src": new}
    assert reasons(engine, project) == {}
    write(project, {**FILES, "src/app.py": "new"})  # As after a new checkout, all files have a new time.
    assert reasons(engine, project) == {"COPY src": "src/app.py has changed"}
    assert reasons(engine, project, "--build-arg=TOKEN=abc") == {"RUN echo": "$TOKEN has changed"}
    write(project, {"Dockerfile": DOCKERFILE.replace("RUN cat /src/* > /all\n", "")})
    assert reasons(engine, project) == {"RUN true": "the cache has it only after other steps"}
    assert reasons(engine, project, "--no-cache-filter=tools") == {"RUN echo": "--no-cache was given"}


def test_an_empty_engine_compares_with_the_imported_cache(engine: Engine, project: Path, tmp_path: Path) -> None:
    build(engine, project, f"--cache-to=type=local,dest={tmp_path}/cache,mode=max")
    engine.post("/build/prune?all=1")
    write(project, {"src/app.py": "new"})
    assert reasons(engine, project, f"--cache-from=type=local,src={tmp_path}/cache", "--build-arg=TOKEN=abc") == {
        "RUN echo": "$TOKEN has changed",
        "COPY src": "files of the context have changed: src",
    }


def test_a_minimal_cache_names_the_change_and_the_step_whose_files_it_lacks(
    engine: Engine, project: Path, tmp_path: Path
) -> None:
    stage = "FROM busybox AS made\nRUN touch /tool\nCOPY src /src\nRUN cat /src/* > /all\n"
    write(project, {"Dockerfile": f"{stage}FROM scratch\nCOPY --from=made /all /\n"})
    build(engine, project, f"--cache-to=type=local,dest={tmp_path}/cache")
    engine.post("/build/prune?all=1")
    write(project, {"src/app.py": "new"})
    assert reasons(engine, project, f"--cache-from=type=local,src={tmp_path}/cache") == {
        "COPY src": "files of the context have changed: src",
        "RUN touch": "the imported cache lacks its files; one that is exported with mode=max has those of all stages",
    }


def test_a_file_is_not_named_if_that_would_show_an_argument(engine: Engine, project: Path) -> None:
    write(project, {"Dockerfile": "FROM scratch\nARG NAME\nCOPY src/$NAME.py /\n"})
    build(engine, project, "--build-arg=NAME=app")
    write(project, {"src/app.py": "new"})
    assert list(reasons(engine, project, "--build-arg=NAME=app").values()) == ["files of the context have changed"]


def test_a_new_base_image_and_a_changed_heredoc_are_named(engine: Engine, project: Path) -> None:
    dockerfile = "FROM {}\nCOPY <<EOF /note\n{}\nEOF\n"
    build(engine, write(project, {"Dockerfile": dockerfile.format("busybox", "one")}), "-tother-base")
    changed = reasons(engine, write(project, {"Dockerfile": dockerfile.format("busybox", "two")}))
    assert changed == {"COPY <<EOF": "its heredoc or one of its options has changed"}
    changed = reasons(engine, write(project, {"Dockerfile": dockerfile.format("other-base", "two")}))
    assert changed == {"COPY <<EOF": "the cache has it only on another base image"}


def test_a_new_runner_does_not_blame_each_path_of_a_step(engine: Engine, project: Path, tmp_path: Path) -> None:
    write(project, {"Dockerfile": "FROM scratch\nCOPY src/app.py src/1.py /\n"})
    build(engine, project, f"--cache-to=type=local,dest={tmp_path}/cache")
    engine.post("/build/prune?all=1")
    write(project, {"src/app.py": "new"})
    (reason,) = reasons(engine, project, f"--cache-from=type=local,src={tmp_path}/cache").values()
    assert reason.startswith("files of the context have changed: at least one of src/")


@pytest.mark.parametrize(
    ("sources", "reason"),
    [
        ("src/*.py", "src/app.py has changed"),
        ("sr?/app*", "src/app.py has changed"),
        ("--exclude=*.md src", "files of the context have changed: src"),
    ],
)
def test_only_files_that_the_step_reads_are_named(engine: Engine, project: Path, sources: str, reason: str) -> None:
    write(project, {"Dockerfile": f"FROM scratch\nCOPY {sources} /some/\nCOPY . /all\n", "src/notes.md": "old"})
    build(engine, project)
    write(project, {"src/app.py": "new", "src/notes.md": "new"})
    assert list(reasons(engine, project).values()) == [reason]


def test_files_that_are_sent_each_time_are_not_named(engine: Engine, project: Path) -> None:
    (project / "src/link.py").hardlink_to(project / "src/1.py")
    os.setxattr(project / "src/2.py", "user.note", b"same")
    build(engine, project)
    write(project, {"src/app.py": "new"})
    assert reasons(engine, project) == {"COPY src": "src/app.py has changed"}


def test_changes_since_a_transfer_without_a_result_are_not_named(engine: Engine, project: Path) -> None:
    """src/1.py differs from the last transfer, but is as the cached result has read it."""
    dockerfile = "FROM busybox\nRUN --mount=source=src,target=/src grep -q same /src/1.py\n"
    build(engine, write(project, {"Dockerfile": dockerfile}))
    assert "ERROR" in build(engine, write(project, {"src/1.py": "broken"}), check=False)
    write(project, {"src/1.py": "same", "src/app.py": "new"})
    assert list(reasons(engine, project).values()) == ["files of the context have changed: src"]


def test_a_step_is_compared_with_the_result_that_has_the_most_similar_settings(engine: Engine, project: Path) -> None:
    write(project, {"Dockerfile": "FROM busybox\nARG SHA NODE\nRUN true\n"})
    for node in (22, 24):
        build(engine, project, "--build-arg=SHA=1", f"--build-arg=NODE={node}")
    assert reasons(engine, project, "--build-arg=SHA=2", "--build-arg=NODE=22") == {"RUN true": "$SHA has changed"}
    with_host = ("--build-arg=SHA=1", "--build-arg=NODE=24", "--add-host=db:127.0.0.1")
    assert reasons(engine, project, *with_host) == {"RUN true": "an option or a variable has changed"}


def test_a_cache_that_has_lost_its_layers_is_not_taken_for_a_minimal_one(
    engine: Engine, project: Path, tmp_path: Path
) -> None:
    write(project, {"Dockerfile": "FROM busybox\nRUN touch /file\n"})
    build(engine, project, f"--cache-to=type=local,dest={tmp_path}/cache,mode=max")
    engine.post("/build/prune?all=1")
    for blob in tmp_path.glob("cache/blobs/*/*"):
        if not blob.read_bytes().startswith(b"{"):
            blob.unlink()
    assert reasons(engine, project, f"--cache-from=type=local,src={tmp_path}/cache", f"-o{tmp_path}/out") == {
        "RUN touch": "the imported cache lists its files, but they are unavailable or unusable"
    }


def test_the_reason_of_a_linked_copy_has_no_negative_time(engine: Engine, project: Path) -> None:
    copies = "".join(f"COPY --link src/{number}.py /\n" for number in range(8))
    output = build(engine, write(project, {"Dockerfile": f"FROM busybox\n{copies}"}))
    times = re.findall(r"(\S+) not cached:", output)
    assert times
    assert not [time for time in times if time.startswith("-")]
