"""What a build shows while a registry limits its rate."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.clients import compose
from tests.support.engine import running_engine
from tests.support.images import image_of, layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.parts.registry_client import answer, serving

pytestmark = [pytest.mark.root, pytest.mark.slow]


def test_a_build_shows_the_retries_of_its_base_image(tmp_path: Path) -> None:
    image = image_of(layer_of({"file": b"content"}))
    manifest = json.loads(image.manifest)
    limited = {"latest": "manifest", manifest["config"]["digest"]: "config", manifest["layers"][0]["digest"]: "layer"}

    def handle(request: Any) -> None:
        name = request.path.rpartition("/")[2]
        if name not in limited:
            return answer(request, 200, image.blobs.get(name, image.manifest))
        error = {"code": "TOOMANYREQUESTS", "message": limited.pop(name)}
        return answer(request, 429, json.dumps({"errors": [error]}).encode())

    with running_engine() as engine, standing_in(engine.name), serving(handle) as server:
        compose.install_plugin(engine)
        (tmp_path / "Dockerfile").write_text(f"FROM {server.address}/app\nCOPY Dockerfile /\n")
        output = engine.cli("build", "--progress=plain", str(tmp_path)).stderr
    for part in ("manifest", "config", "layer"):
        assert output.count(f"Retrying in 1 second (toomanyrequests: {part})") == 1, output
