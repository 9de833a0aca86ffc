"""Words with shell syntax. The cases were taken from BuildKit's shell package."""

import pytest

from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.formats.dockerfile.syntax.shell_words import Rules, expand

ENVIRONMENT = {"a": "one", "empty": "", "path": "/usr/lib/libc.so.6", "é": "accent", "stars": "a*b*c", "two": "x  y"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("plain", "plain"),
        ("$a$empty-${a}", "one-one"),
        ("$none|${none}", "|"),
        ("$é ${é}", "accent accent"),
        ("'$a' \"$a\" \\$a", "$a one $a"),
        ("'a\\b' \"a\\b\" a\\b", "a\\b a\\b ab"),
        ('"a\\"b" "\\\\"', 'a"b \\'),
        ("$ $$ $1 $@x", "$   x"),
        ("${none:-d} ${none-d} ${empty:-d} ${empty-d} ${a:-d}", "d d d  one"),
        ("${a:+s} ${a+s} ${empty:+s} ${empty+s} ${none+s}", "s s  s "),
        ("${a:?no} ${a?no} ${empty?no}", "one one "),
        ("${none:-${empty:-$a}}", "one"),
        ("${path#*/} ${path##*/}", "usr/lib/libc.so.6 libc.so.6"),
        ("${path%.*} ${path%%.*}", "/usr/lib/libc.so /usr/lib/libc"),
        ("${path/lib/LIB} ${path//lib/L}", "/usr/LIB/libc.so.6 /usr/L/Lc.so.6"),
        ("${path/\\/usr/} ${path//?i/-}", "/lib/libc.so.6 /usr/-b/-bc.so.6"),
        ("${stars#a\\*} ${stars%\\*?}", "b*c a*b"),
        ("${a#x} ${none#x}|", "one |"),
        ("a\\", "a"),
    ],
)
def test_variables_quotes_and_escapes(text: str, expected: str) -> None:
    """All operators."""
    assert expand(text, ENVIRONMENT).text == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a  b\tc", ("a", "b", "c")),
        ("'a  b' \"$two\" $two", ("a  b", "x  y", "x", "y")),
        ("8${empty:-0}80 x", ("8080", "x")),
        ("'' \"\"", ()),
    ],
)
def test_words_are_split_after_variables(text: str, expected: tuple[str, ...]) -> None:
    assert expand(text, ENVIRONMENT).words == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("'a", "unexpected end of statement while looking for matching single-quote"),
        ('"a', "unexpected end of statement while looking for matching double-quote"),
        ("${a", "unsupported modifier (\ufffd) in substitution"),
        ("${a:-b", "syntax error: missing '}'"),
        ("${}", "syntax error: bad substitution"),
        ("${a:#b}", "unsupported modifier (:#) in substitution"),
        ("${a/b}", "syntax error: missing '/' in ${}"),
        ("${none?}", "none: is not allowed to be unset"),
        ("${empty:?}", "empty: is not allowed to be empty"),
        ("${none:?say it}", "none: say it"),
        ("${a#\\x}", "invalid pattern (\\x) in substitution: invalid escape '\\x'"),
    ],
)
def test_errors_have_buildkits_messages(text: str, message: str) -> None:
    with pytest.raises(DockerfileSyntaxError) as raised:
        expand(text, ENVIRONMENT)
    assert raised.value.message.partition('": ')[2] == message


def test_the_variables_that_were_looked_up_are_reported() -> None:
    actual = expand("$a ${none:-$b}", ENVIRONMENT)
    assert (actual.matched, actual.unmatched) == (("a",), ("b", "none"))


def test_expansion_options_change_escapes_and_quotes() -> None:
    assert expand("`$a \\$a", ENVIRONMENT, Rules(escape="`")).text == "$a \\one"
    assert expand("'$a' \"$a\" $none ${none:-x}", ENVIRONMENT, Rules(raw_quotes=True, keep_unset=True)).text == (
        "'$a' \"one\" $none ${none:-x}"
    )
    assert expand("'$a'", ENVIRONMENT, Rules(no_quotes=True)).text == "'one'"


def test_a_pattern_with_many_stars_does_not_backtrack() -> None:
    big = {"a": "x" * 500_000}
    assert expand("${a//*x*x*x*x*x*x*x*z/y}", big).text == big["a"]
