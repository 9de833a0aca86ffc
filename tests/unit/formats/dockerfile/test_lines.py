"""Lines, comments, continuations, heredocs and arguments. The cases were taken from BuildKit's parser."""

import pytest

from engine.formats.dockerfile.syntax.directives import directive, syntax
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.formats.dockerfile.syntax.lines import LINE_LENGTH_MAX, Line, parse


def only(text: str) -> Line:
    (line,) = parse(text.encode()).lines
    return line


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("RUN a b", ("a b",)),
        ("RUN a \\\n  b", ("a   b",)),
        ("RUN a \\\n\n# no\n \t# no\nb", ("a b",)),
        ("RUN a \\  \nb", ("a b",)),
        ("RUN a \\\\\n", ("a \\\\",)),
        ("RUN a \\", ("a",)),
        ("  run\ta", ("a",)),
        ("FROM a  AS\tb", ("a", "AS", "b")),
        ("ENV a=b c='d e' f=\"g h\" i=j\\ k", ("a", "b", "=", "c", "'d e'", "=", "f", '"g h"', "=", "i", "j\\ k", "=")),
        ("ENV a  b c", ("a", "b c", "")),
        ("ARG a b=c", ("a", "b=c")),
        ('COPY ["a b", "c"]', ("a b", "c")),
        ("COPY a b  c", ("a", "b", "c")),
        ("HEALTHCHECK CMD  a b", ("CMD", "a b")),
        ('ONBUILD RUN ["a"]', ("RUN", "a")),
    ],
)
def test_arguments(text: str, values: tuple[str, ...]) -> None:
    assert only(text).arguments.values == values


@pytest.mark.parametrize(
    ("text", "is_json"),
    [
        ('CMD ["a","b"]', True),
        ("CMD []", True),
        ("CMD ['a']", False),
        ('CMD ["a"', False),
        ('CMD ["a"] b', False),
        ("CMD [ -f x ]", False),
        ("CMD [NaN]", False),
        ("CMD " + "[" * 30_000, False),
    ],
)
def test_json_arguments_are_distinguished_from_shell_form(text: str, is_json: bool) -> None:
    assert only(text).arguments.is_json is is_json


def test_flags_end_at_the_first_other_word() -> None:
    line = only("COPY --a=b --c='d e' --f\\ g -- --h i")
    assert line.flags == ("--a=b", "--c=d e", "--f g")
    assert line.arguments.values == ("--h", "i")


def test_heredocs_take_the_lines_up_to_their_delimiters() -> None:
    line = only("RUN a <<A 3<<-'B' <<\"C\"\n$x\nA\n\t1\n\tB\n\tC\nC")
    assert [(heredoc.name, heredoc.content, heredoc.is_expanded, heredoc.text) for heredoc in line.heredocs] == [
        ("A", "$x\n", True, "$x\n"),
        ("B", "\t1\n", False, "1\n"),
        ("C", "\tC\n", False, "\tC\n"),
    ]
    assert (line.start, line.end) == (1, 7)
    assert only("RUN echo '<<A'").heredocs == ()
    assert only('RUN ["<<A"]').heredocs == ()
    assert only("CMD <<A").heredocs == ()


def test_directives_must_come_before_everything_else() -> None:
    assert parse(b"# escape=`\nRUN a `\n b").lines[0].arguments.values == ("a  b",)
    assert parse(b"# note\n# escape=`\nRUN a `").lines[0].arguments.values == ("a `",)
    assert parse(b"\xef\xbb\xbf#escape = `\r\nRUN a `\r\nb\r\n").escape == "`"
    parsed = directive("check", b"#!/usr/bin/env x\n# syntax=a\n# Check = skip=all ; x \nFROM a")
    assert parsed is not None
    assert (parsed.value, parsed.ranges[0].start.line) == ("skip=all ; x", 3)
    with pytest.raises(DockerfileSyntaxError, match="only one escape parser directive can be used"):
        parse(b"# escape=`\n# escape=`\nRUN a")
    with pytest.raises(DockerfileSyntaxError, match="invalid escape token 'x'"):
        parse(b"# escape=x\nRUN a")


@pytest.mark.parametrize("text", [b"#syntax=a/b:1 x", b"// syntax=a/b:1 x", b'{"syntax": "a/b:1 x"}'])
def test_other_files_can_name_their_frontend(text: bytes) -> None:
    parsed = syntax(text)
    assert parsed is not None
    assert parsed.value == "a/b:1 x"
    assert syntax(b"FROM a\n#syntax=b") is None


def test_comments_above_belong_to_the_instruction() -> None:
    lines = parse(b"# one\n#\n# two\n# three\nFROM a\nRUN b").lines
    assert [line.comments for line in lines] == [("two", "three"), ()]


def test_the_length_of_a_line_is_limited() -> None:
    text = b"RUN a\nRUN " + b"x" * LINE_LENGTH_MAX
    with pytest.raises(DockerfileSyntaxError, match="dockerfile line greater than max allowed size of 65535"):
        parse(text)


def test_invalid_utf8_is_kept_in_heredocs() -> None:
    (line,) = parse(b"COPY <<a /x\n\xff\na\n").lines
    assert line.heredocs[0].content.encode(errors="surrogateescape") == b"\xff\n"
    assert parse(b"MAINTAINER Andr\xe9").lines[0].arguments.values == ("Andr\ufffd",)
    with pytest.raises(DockerfileSyntaxError, match="invalid UTF-8"):
        parse(b"RUN \xff")
