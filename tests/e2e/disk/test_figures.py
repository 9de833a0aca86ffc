"""For random histories of images and build cache on ext4, the figures agree with `du` within 5 % or 10 MB."""

import json
import subprocess
from random import Random

import pytest

from tests.e2e.disk.small_disk import MB, engine_on_small_disk
from tests.sampling import sample_size
from tests.support.engine import Engine
from tests.support.images import layer_of

pytestmark = [pytest.mark.root, pytest.mark.slow]
ALL_IMAGES = "/images/prune?filters=" + json.dumps({"dangling": ["false"], "label": ["built"]}, separators=(",", ":"))
PRUNES = (
    "/images/prune",
    ALL_IMAGES,
    "/build/prune",
    "/build/prune?all=1",
    "/build/prune?all=1&min-free-space=9999999999",
)


def used_bytes(engine: Engine) -> int:
    """Return what `du` finds in the folders of images and build cache. Deleted trees have left them at once."""
    folders = [path for name in ("layers", "content", "builds") if (path := engine.data_root / name).exists()]
    output = subprocess.run(["du", "-scB1", *folders], capture_output=True, text=True, check=False).stdout
    return int(output.splitlines()[-1].split()[0])


def shown_bytes(engine: Engine) -> int:
    usage = engine.json("/system/df")
    return sum(usage.get(row, {}).get("TotalSize", 0) for row in ("ImageUsage", "BuildCacheUsage", "UndoUsage"))


def agree(figure: int, measured: int) -> bool:
    return abs(figure - measured) <= max(10 * MB, measured // 20)


def build(engine: Engine, random: Random) -> None:
    """Build one or two layers, which other builds may share, perhaps beside a stage that is only in the cache."""
    steps = [f"RUN head -c {12 * MB + random.randrange(3)} /dev/urandom > /{name}" for name in "ab"]
    stage = f"FROM busybox AS tools\nRUN head -c {13 * MB} /dev/urandom > /tool && touch /made\n"
    lines = ["FROM busybox", *steps[: random.randint(1, 2)], "LABEL built=1"]
    dockerfile = "\n".join([stage, *lines, "COPY --from=tools /made /"] if random.random() < 0.3 else lines)
    query = random.choice(("t=one", "t=one", "t=two", "t=one&nocache=1", "q=0"))
    answer = engine.request("POST", f"/build?networkmode=none&{query}", layer_of({"Dockerfile": dockerfile.encode()}))
    assert b"Successfully built" in answer[1], answer


@pytest.mark.parametrize("seed", range(sample_size(2, long=20)))
def test_what_is_shown_and_what_is_reclaimed_agree_with_du(seed: int) -> None:
    random = Random(seed)
    undo = {"enabled": seed % 2 == 0, "max-size": "90%"}
    with engine_on_small_disk(4000 * MB, {"undo": undo}, ext4=True) as engine:
        engine.load_busybox()
        for prune in random.sample(PRUNES, len(PRUNES)):
            for _ in range(random.randint(1, 3)):
                build(engine, random)
            if random.random() < 0.3:
                engine.request("DELETE", "/images/two")
            before = used_bytes(engine)
            assert agree(shown_bytes(engine), before)
            reclaimed = engine.post(prune)["SpaceReclaimed"]
            assert agree(reclaimed, before - used_bytes(engine)), prune
            assert agree(shown_bytes(engine), used_bytes(engine)), prune
