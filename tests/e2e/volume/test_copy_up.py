"""New volumes contain the image's files when `create` returns."""

import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.engine import Engine, running_engine
from tests.support.security.user_namespaces import BASE, OWNER, copy_of_etc

pytestmark = [pytest.mark.root, pytest.mark.slow]
SCRIPT = "mkdir -p /data/www; echo page > /data/www/page; chown -R 33:33 /data; chmod 750 /data/www"


@pytest.fixture(scope="module", params=["overlay", "vfs", "remapped"])
def module_engine(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    if request.param == "remapped":
        mappings = {"subuid": f"nobody:{BASE}:65536\n", "subgid": f"nogroup:{BASE}:65536\n"}
        etc = copy_of_etc(tmp_path_factory.mktemp("etc") / "etc", **mappings)
        engines = running_engine("--userns-remap", "nobody:nogroup", etc=etc, owner=OWNER)
    else:
        engines = running_engine(*(("--storage-driver", "vfs") if request.param == "vfs" else ()))
    with engines as engine:
        engine.cli("run", "--name", "site", "busybox", "sh", "-c", SCRIPT)
        engine.cli("commit", "site", "site")
        engine.cli("rm", "site")
        yield engine


def data(engine: Engine, name: str) -> Path:
    return Path(engine.json(f"/volumes/{name}")["Mountpoint"])


def look(engine: Engine, volume: str, *path: str) -> str:
    return engine.out("run", "--rm", "-v", f"{volume}:/v", "busybox", "stat", "-c", "%u %a", *path)


def test_a_volume_is_filled_when_create_answers(engine: Engine) -> None:
    engine.cli("create", "-v", "www:/data", "site")
    assert (data(engine, "www") / "www/page").read_text() == "page\n"
    assert look(engine, "www", "/v", "/v/www") == "33 755\n33 750"


def test_changes_to_a_volume_between_create_and_start_are_kept(engine: Engine) -> None:
    """An init service changes the volume's owner. The app was created together with it, as compose does."""
    engine.cli("create", "--name", "app", "-v", "www:/data", "site", "stat", "-c", "%u", "/data/www/page")
    engine.cli("run", "--rm", "-v", "www:/v", "busybox", "chown", "-R", "1000", "/v")
    assert engine.out("start", "-a", "app") == "1000"
    engine.cli("run", "--rm", "-v", "www:/v", "busybox", "rm", "-r", "/v/www")
    assert engine.cli("start", "-a", "app", check=False).returncode, "a start fills nothing"


def test_volumes_of_a_container_that_never_ran_are_filled(engine: Engine) -> None:
    engine.cli("create", "--name", "src", "-v", "/data", "site")
    assert engine.out("run", "--rm", "--volumes-from", "src", "busybox", "ls", "/data/www") == "page"


def test_an_empty_volume_subpath_is_filled(engine: Engine) -> None:
    engine.cli("run", "--rm", "-v", "parts:/v", "busybox", "mkdir", "/v/empty", "/v/full", "/v/full/own")
    for part, expected in (("empty", "www"), ("full", "own")):
        mount = f"type=volume,src=parts,dst=/data,volume-subpath={part}"
        assert engine.out("run", "--rm", "--mount", mount, "site", "ls", "/data") == expected


def test_nothing_is_copied_if_copy_up_is_not_wanted(engine: Engine) -> None:
    engine.cli("create", "-v", "bare:/data:nocopy", "site")
    assert list(data(engine, "bare").iterdir()) == []
    engine.cli("run", "--rm", "-v", "used:/v", "busybox", "touch", "/v/mine")
    engine.cli("create", "-v", "used:/data", "site")
    assert [path.name for path in data(engine, "used").iterdir()] == ["mine"]


@pytest.mark.parametrize(
    "module_engine",
    ["overlay", *(pytest.param(kind, marks=pytest.mark.long) for kind in ("vfs", "remapped"))],
    indirect=True,
)
def test_the_next_engine_finishes_a_copy_up_that_a_crash_interrupted(engine: Engine) -> None:
    """The intent has no outcome: the next engine fills the volume completely."""
    engine.cli("run", "--name", "many", "busybox", "sh", "-c", "mkdir /m; for i in $(seq 3000); do echo > /m/$i; done")
    engine.cli("commit", "many", "many")
    body = {"Image": "many", "HostConfig": {"Binds": ["many:/m"]}}

    def create() -> None:
        with contextlib.suppress(OSError, Exception):
            engine.request("POST", "/containers/create?name=cut", body)

    client = threading.Thread(target=create)
    client.start()
    mark = Path(engine.data_root) / "volumes/many/filling"
    engine.wait_for(lambda: mark.is_symlink())
    engine.kill()
    client.join()
    engine.start()
    engine.cli("start", "cut")
    assert len(list(data(engine, "many").iterdir())) == 3000
    assert not mark.is_symlink()
