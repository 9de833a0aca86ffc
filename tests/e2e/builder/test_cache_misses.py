"""The output of a build says why the first step of each chain was not cached."""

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
