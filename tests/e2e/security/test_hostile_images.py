"""What an image says is input. It decides nothing about the mode of `/`, other containers, or the engine's output."""

from __future__ import annotations

import tarfile

import pytest

from tests.support.engine import Engine
from tests.support.security.escapes import entry, layer, load

pytestmark = pytest.mark.root


@pytest.mark.slow
@pytest.mark.parametrize("mode", [0o700, 0o555])
def test_an_image_cannot_choose_the_mode_or_the_owner_of_the_root(engine: Engine, mode: int) -> None:
    load(engine, "closed", layer(entry("./", tarfile.DIRTYPE, mode=mode, uid=7, gid=7), entry("file")))
    assert engine.out("run", "--rm", "--user=1000", "closed", "stat", "-c", "%a %u:%g", "/") == "755 0:0"
    engine.cli("run", "--rm", "--cap-drop=ALL", "closed", "mkdir", "/data")
    dockerfile = "FROM closed\nUSER 1000\nRUN test \"$(stat -c '%a %u:%g' /)\" = '755 0:0'\n"
    engine.cli("build", "--quiet", "-", data=dockerfile)
