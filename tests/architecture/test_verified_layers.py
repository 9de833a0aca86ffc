"""A blob and a DiffID become a pair in one module."""

import re

import pytest

from tests.architecture.imports import modules


@pytest.mark.parametrize(
    ("name", "maker"),
    [
        ("VerifiedLayer", "engine.drivers.linux.storage.image.verification"),
        ("ImageLayer", "engine.reactors.image.content.recorded_layers"),
    ],
)
def test_only_one_module_constructs_or_decodes_the_type(name: str, maker: str) -> None:
    construction = re.compile(rf"(?<!class )\b{name}\(|type={name}\b")
    assert [module for module, path in modules().items() if construction.search(path.read_text())] == [maker]
