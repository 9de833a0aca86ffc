"""Archives whose JSON has keys in another letter case than Docker writes."""

import json
from pathlib import Path

import pytest

from tests.support.images import image_of, layer_of
from tests.support.parts.transfers import BASE
from tests.support.served_engine import running_engine

pytestmark = pytest.mark.root


def archive_in_lower_case() -> bytes:
    manifest = [{"config": "config.json", "repotags": ["app:1"], "layers": ["layer.tar"]}]
    config = {key.upper(): value for key, value in json.loads(image_of(BASE).config).items()}
    documents = {"manifest.json": manifest, "config.json": config}
    return layer_of({"layer.tar": BASE, **{name: json.dumps(value).encode() for name, value in documents.items()}})


async def test_an_archive_is_loaded_with_its_names_and_layers(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        lines = await engine.lines("POST", "/images/load?quiet=1", archive_in_lower_case())
        assert lines[-1] == {"stream": "Loaded image: app:1\n"}
        assert len((await engine.ask("GET", "/images/app:1/json"))[1]["RootFS"]["Layers"]) == 1
