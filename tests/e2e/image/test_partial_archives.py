"""`docker load` of an archive that leaves out layers which the engine has, as docker-squash writes it."""

import pytest

from tests.support.engine import Engine
from tests.support.images import image_of, layer_of

pytestmark = pytest.mark.root


def load(engine: Engine, archive: bytes) -> bool:
    return b"Loaded image" in engine.request("POST", "/images/load", archive)[1]


@pytest.mark.parametrize("compress", ["gzip", "none"])
def test_the_missing_layers_come_from_another_image(engine: Engine, compress: str) -> None:
    base = layer_of({"base": compress.encode()})
    partial = image_of(base, layer_of({"app": b""})).docker_archive("app:1", left_out=1)
    assert not load(engine, partial)
    assert load(engine, image_of(base, compress=compress).oci_archive("docker.io/library/base:1"))
    assert load(engine, partial)
    engine.cli("rmi", "base:1")
    assert engine.request("GET", "/images/app:1/get")[0] == 200


def test_a_forged_layer_is_not_passed_on(engine: Engine) -> None:
    base, other = layer_of({"honest": b"1"}), layer_of({"forged": b"2"})
    assert load(engine, image_of(base).docker_archive("base:2"))
    load(engine, image_of(base, Cmd=["forged"]).docker_archive("forged:1").replace(base, other))
    engine.cli("rmi", "base:2")
    assert not load(engine, image_of(base, layer_of({"app": b""})).docker_archive("app:2", left_out=1))
