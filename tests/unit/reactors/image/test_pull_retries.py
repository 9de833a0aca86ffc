"""A pull that waits for a registry says so, unless that would turn an HTTP status into an error in the stream."""

import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from engine.drivers.registry.client import RegistryClient
from engine.drivers.registry.policy import RegistryPolicy
from tests.support.images import image_of, layer_of
from tests.support.parts.registry_client import answer, serving
from tests.support.parts.transfers import pull
from tests.support.served_engine import running_engine

pytestmark = pytest.mark.root


async def test_each_retry_after_the_manifest_is_shown_with_its_reason(tmp_path: Path) -> None:
    image = image_of(layer_of({"file": b"content"}))
    attempts = Counter[str]()

    def handle(request: Any) -> None:
        name = request.path.rpartition("/")[2]
        attempts[name] += 1
        if attempts[name] > 2:
            return answer(request, 200, image.blobs.get(name, image.manifest))
        error = {"code": "TOOMANYREQUESTS", "message": f"Rate exceeded {attempts[name]}"}
        return answer(request, 429, json.dumps({"errors": [error]}).encode())

    with serving(handle) as server:
        async with (
            RegistryClient(RegistryPolicy(), backoff_s=(0.1, 0.1)) as client,
            running_engine(tmp_path, registry_port=client) as engine,
        ):
            statuses = [line["status"] for line in await engine.lines("POST", pull(f"{server.address}/app"))]
    expected = [f"Retrying in 1 second (toomanyrequests: Rate exceeded {attempt})" for attempt in (1, 2)]
    assert [status for status in statuses if status.startswith("Retrying")] == 2 * expected
    assert statuses[0] == "Pulling from app"
    assert "Downloaded newer image" in statuses[-1]


@pytest.mark.parametrize("headers", [{}, {"Retry_After": "60"}], ids=["without-a-pause", "with-a-long-pause"])
async def test_a_rate_limit_on_the_manifest_is_an_http_status(tmp_path: Path, headers: dict[str, str]) -> None:
    body = json.dumps({"errors": [{"code": "TOOMANYREQUESTS", "message": "Rate exceeded"}]}).encode()
    with serving(lambda request: answer(request, 429, body, **headers)) as server:
        async with (
            RegistryClient(RegistryPolicy(), backoff_s=(0.1, 15.0)) as client,
            running_engine(tmp_path, registry_port=client) as engine,
        ):
            response = await engine.ask("POST", pull(f"{server.address}/app"))
        assert len(server.seen) == (1 if headers else 2)
    assert response == (503, {"message": "toomanyrequests: Rate exceeded"})
