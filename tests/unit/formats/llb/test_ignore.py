"""`.dockerignore`: parsing, and which paths the patterns match. The cases were taken from moby/patternmatcher."""

import pytest

from engine.formats.llb.ignore import Matcher, parse_ignore_file
from engine.lib.errors import Rejected


def test_the_file_is_cleaned() -> None:
    """Comments, blank lines and slashes are removed."""
    text = b"\xef\xbb\xbf# no\n  a/b/  \n/c\n! /d/../e \n\n/\n # yes\n.."
    assert parse_ignore_file(text) == ("a/b", "c", "!e", "/", "# yes", "..")


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (".env\r\n".encode("utf-16"), "line 1 has a NUL byte.*UTF-16"),
        (".env".encode("utf-16-be"), "line 1 has a NUL byte"),
        (".env".encode("utf-32"), "line 1 has a NUL byte"),
        (b"a\nb\n" + ".env\r\n".encode("utf-16-le"), "line 3 has a NUL byte"),
        (b"a\r.env\r", "line 1 has a carriage return"),
        (b"a\n# secrets\r.env", "line 2 has a carriage return"),
    ],
)
def test_lines_that_cannot_match_are_refused(data: bytes, cause: str) -> None:
    with pytest.raises(Rejected, match=cause):
        parse_ignore_file(data)


def test_carriage_returns_that_work_are_accepted() -> None:
    patterns = parse_ignore_file(b"# macOS\r\na\r\r\nIcon[\r]\n\rb\r")
    assert patterns == ("a", "Icon[\r]", "b")


@pytest.mark.parametrize(
    ("patterns", "path", "covered"),
    [
        ("**", "a/b", True),
        ("**/", "a", True),
        ("dir/**", "dir/a/b", True),
        ("dir/**", "dir", False),
        ("**/dir2/*", "dir/dir2/file", True),
        ("**/file", "file", True),
        ("**/file", "a/b/file", True),
        ("**/file", "a/xfile", False),
        ("**file", "a/xfile", True),
        ("a/**/b", "a/b", True),
        ("a/**/b", "a/x/y/b", True),
        ("a", "a/b/c", True),
        ("a/b", "a", False),
        ("*", "a/b", True),
        ("*.go", "a/b.go", False),
        ("?.go", "ab.go", False),
        ("[a-c]x", "bx", True),
        ("[^a-c]x", "bx", False),
        ("a\\*b", "a*b", True),
        ("a\\*b", "axb", False),
        (".*", "a", False),
        ("a.b", "axb", False),
        ("* !b", "b", False),
        ("* !b", "b/c", False),
        ("a !a/b", "a/b/c", False),
        ("a !a/b a/b/c", "a/b/c", True),
        ("** !**/x", "a/x", False),
        ("a(b|c)", "ab", False),
        ("a{2}$", "a{2}$", True),
    ],
)
def test_patterns(patterns: str, path: str, covered: bool) -> None:
    matcher = Matcher(patterns.split())
    assert matcher.covers(path) is covered
    matched: tuple[bool, ...] = ()
    is_covered = False
    parts = path.split("/")
    for count in range(1, len(parts) + 1):
        is_covered, matched = matcher.walk("/".join(parts[:count]), matched)
    assert is_covered is covered


@pytest.mark.parametrize("pattern", ["[", "[a", "[]", "[a-]", "[-x]", "a\\", "[\\"])
def test_malformed_patterns_are_refused(pattern: str) -> None:
    with pytest.raises(Rejected, match="syntax error in pattern"):
        Matcher([pattern])
    with pytest.raises(Rejected, match='illegal exclusion pattern: "!"'):
        Matcher(["!"])


def test_no_pattern_takes_excessive_time() -> None:
    assert not Matcher(["a*" * 200 + "b"]).covers("a" * 5_000)


@pytest.mark.parametrize(
    "patterns",
    [["?" * 600 + str(number) for number in range(3000)], ["a"] * 20_001, ["a" * 60_000] * 40],
    ids=["long wildcards", "many", "long"],
)
def test_a_list_of_patterns_has_a_budget(patterns: list[str]) -> None:
    with pytest.raises(Rejected, match=r"too many|more than"):
        Matcher(patterns)


def test_a_file_with_too_many_patterns_is_refused() -> None:
    with pytest.raises(Rejected, match="more than 20000 patterns"):
        parse_ignore_file(b"a?\n" * 150_000)


def test_a_long_generated_list_works_and_hints_about_it_end() -> None:
    matcher = Matcher([f"src/{number}.c" for number in range(10_000)] + [f"**/*.x{number}" for number in range(1000)])
    hints = [matcher.is_known_to_cover("a/b.x7") for _ in range(100)]
    assert (hints[0], hints[-1], matcher.covers("a/b.x7")) == (True, False, True)
