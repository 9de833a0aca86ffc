"""Every path of the Engine API is either served or listed as absent, and only once."""

import re
from pathlib import Path

import pytest

from engine.api.http.app import EngineApp
from scripts.outline import outline

PATHS = [line.split() for line in (Path(__file__).parent / "paths-v1.53.txt").read_text().splitlines()]


@pytest.fixture(scope="module")
def app() -> EngineApp:
    return outline()


def found(app: EngineApp, method: str, path: str) -> tuple[str, dict[str, str]]:
    """Return the endpoint and its arguments. Raises NotFound."""
    endpoint, arguments = app.url_map.bind("localhost").match(path, method)
    return endpoint, dict(arguments)


@pytest.mark.parametrize(("method", "path"), PATHS, ids=lambda part: str(part))
def test_every_path_has_a_route(app: EngineApp, method: str, path: str) -> None:
    assert found(app, method, re.sub(r"\{[^}]*\}", "abc", path))


def test_no_path_is_claimed_twice(app: EngineApp) -> None:
    """Except for HEAD and OPTIONS, which Quart adds."""
    claims = [
        (re.sub(r"<\w+>", "<>", rule.rule), method)
        for rule in app.url_map.iter_rules()
        for method in {*(rule.methods or ())} - {"HEAD", "OPTIONS"}
    ]
    assert not {claim for claim in claims if claims.count(claim) > 1}


def test_a_head_request_for_an_archive_creates_no_archive(app: EngineApp) -> None:
    head, get = (found(app, method, "/containers/abc/archive")[0] for method in ("HEAD", "GET"))
    assert head != get


@pytest.mark.parametrize(
    ("path", "endpoint", "name"),
    [
        ("/images/json", "images.list_images", None),
        ("/images/host:5000/a/b/json", "images.inspect", "host:5000/a/b"),
        ("/images/json/json", "images.inspect", "json"),
        ("/images/a/b/get", "image_transfers.save", "a/b"),
        ("/networks/", "networks.list_networks", None),
        ("/containers/web/json", "container_views.inspect", "web"),
        ("/containers/app/alias/json", "container_views.inspect", "app/alias"),
    ],
)
def test_names_may_have_slashes(app: EngineApp, path: str, endpoint: str, name: str | None) -> None:
    assert found(app, "GET", path) == (endpoint, {} if name is None else {"name": name})
