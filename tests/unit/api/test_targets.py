"""A path with `//`, `.` or `..` is redirected to its clean form."""

import pytest

from engine.api.http.targets import clean_target


@pytest.mark.parametrize(
    ("path", "query", "expected"),
    [
        ("/v1.47/containers//web/json", b"size=1&x=%2F", "/v1.47/containers/web/json?size=1&x=%2F"),
        ("/containers/web/../db/./json", b"", "/containers/db/json"),
        ("//other.example/a//", b"", "/other.example/a/"),
        ("/\\other.example//\r\n", b"\r\n", "/%5Cother.example/%0D%0A?%0D%0A"),
        ("/networks/", b"", ""),
        ("/images/.hidden/json", b"", ""),
    ],
)
def test_the_request_target_is_normalized(path: str, query: bytes, expected: str) -> None:
    assert clean_target(path, query) == expected
