"""Whiteouts and mount points, which are the engine's own, do not reach the results of builds."""

import tarfile
from pathlib import Path

import pytest

from tests.support.builds.buildx import build
from tests.support.builds.classic import write
from tests.support.builds.odd_images import load_odd_images
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine
from tests.support.images import add

pytestmark = pytest.mark.root
VISIBLE = ["w", "w/closed", "w/dangling", "w/opaque"]


@pytest.fixture(autouse=True)
def bases(engine: Engine) -> None:
    install_buildx(engine)
    load_odd_images(engine)


def files_of(engine: Engine, folder: Path, dockerfile: str) -> list[str]:
    """Return the paths in the result, which are the same in an archive and in a folder."""
    outputs = ("-o", f"type=tar,dest={folder}/files.tar", "-o", f"{folder}/files")
    build(engine, write(folder / "context", {"Dockerfile": dockerfile}), *outputs)
    with tarfile.open(folder / "files.tar") as archive:
        names = sorted(archive.getnames())
    assert sorted(str(path.relative_to(folder / "files")) for path in (folder / "files").rglob("*")) == names
    return names


@pytest.mark.parametrize(
    "dockerfile",
    [
        "FROM whiteouts",
        "FROM scratch\nCOPY --from=whiteouts / /",
        "FROM scratch\nCOPY --from=links /w /w",
        "FROM scratch\nCOPY --from=whiteouts --parents /w/* /",
    ],
)
def test_whiteouts_do_not_appear_as_files(engine: Engine, tmp_path: Path, dockerfile: str) -> None:
    assert files_of(engine, tmp_path, dockerfile) == VISIBLE


def test_a_whiteout_can_be_neither_copied_nor_opened(engine: Engine, tmp_path: Path) -> None:
    write(tmp_path, {"Dockerfile": "FROM scratch\nCOPY --from=whiteouts /gone /"})
    assert '"/gone": not found' in build(engine, tmp_path, check=False)
    build(
        engine, write(tmp_path, {"Dockerfile": "FROM busybox\nRUN --mount=from=whiteouts,target=/m test ! -e /m/gone"})
    )


@pytest.mark.parametrize("base", ["links", "opaque"])
def test_the_generated_files_leave_no_mount_points(engine: Engine, tmp_path: Path, base: str) -> None:
    before = files_of(engine, tmp_path / "before", f"FROM {base}")
    assert files_of(engine, tmp_path / "after", f"FROM {base}\nRUN grep localhost /etc/hosts") == before


def test_chmod_does_not_apply_to_the_directory_of_an_unpacked_archive(engine: Engine, tmp_path: Path) -> None:
    write(tmp_path / "context", {"Dockerfile": ""})
    with tarfile.open(tmp_path / "context/a.tar", "w") as archive:
        add(archive, "file", mode=0o640)
    files_of(engine, tmp_path, "FROM scratch\nADD --chmod=600 a.tar /d/e/")
    with tarfile.open(tmp_path / "files.tar") as archive:
        assert {entry.name: entry.mode for entry in archive} == {"d": 0o755, "d/e": 0o755, "d/e/file": 0o640}
