"""Conditions, loops and variables in templates."""

import contextlib
from random import Random

import pytest

from engine.lib.gocompat.templates import Template, TemplateError

FIELDS = {"Slot": "2", "Labels": {"b": "y", "a": "x"}, "None": {}}


def expand(text: str) -> str:
    return Template("t", text, {}, type_name="T").execute(FIELDS)


@pytest.mark.parametrize(
    ("text", "result"),
    [
        ('{{if eq .Slot "1"}}first{{else if eq .Slot "3" "2"}}next{{else}}other{{end}}', "next"),
        ('a {{- /* one " and }} */ -}} b', "ab"),
        ("{{range $k, $v := .Labels}}{{$k}}={{$v}}{{.}}{{$.Slot}} {{end}}", "a=xx2 b=yy2 "),
        ("{{range .None}}x{{else}}empty{{end}} {{with .Labels}}{{.a}}{{end}}{{with .Labels.c}}c{{end}}", "empty x"),
        ("{{$n := 1}}{{if true}}{{$n = 2}}{{$n := 3}}{{end}}{{$n}}", "2"),
        (
            '{{or .Labels.c "default"}} {{and 1 (not 1)}} {{printf "%03s|%-2d|%q%%" .Slot 1 "a"}}',
            'default false 002|1 |"a"%',
        ),
        ('a {{- range $i := 3 -}} {{print $i 1 "."}} {{- end}}', "a0 1.1 1.2 1."),
        ("{{range 9}}{{if eq . 1}}{{continue}}{{else if eq . 3}}{{break}}{{end}}{{.}}{{end}}!", "02!"),
        ("{{range 2}}{{range 5}}{{.}}{{break}}{{end}}{{.}}{{end}}", "0001"),
        ('{{template "x" .Labels}}{{define "x"}}{{.a}}{{$.b}}{{.c}}{{end}}', "xy<no value>"),
        ('{{block "x" .Slot}}({{.}}){{end}}{{template "x"}}{{define "x"}} {{end}}', "(2)(<no value>)"),
        ('{{define "x"}}{{with .}}{{.}} {{template "x" slice . 1}}{{end}}{{end}}{{template "x" "abc"}}', "abc bc c "),
        ('{{urlquery "p@ss w/~"}} {{html "<&>"}}', "p%40ss+w%2F~ &lt;&amp;&gt;"),
    ],
)
def test_templates_produce_the_same_output_as_in_go(text: str, result: str) -> None:
    assert expand(text) == result


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{{if 1}}", "unexpected EOF"),
        ("{{if 1}}{{else}}{{else}}{{end}}", "unexpected {{else}}"),
        ('{{template "x"}}', 'template "x" not defined'),
        ('{{template "t"}}', "maximum template depth"),
        ('{{$a := 1}}{{block "x" .}}{{$a}}{{end}}', "undefined variable"),
        ('{{range 1}}{{block "x" .}}{{break}}{{end}}{{end}}', "outside"),
        ('{{define "x"}}a{{end}}{{define "x"}}b{{end}}', "multiple definition"),
        ("{{range 9999999999}}{{continue}}{{end}}", "too many steps"),
        ("{{$x}}", "undefined variable"),
        ("{{eq .Slot 2}}", "incompatible types"),
        ("{{range 9999999999}}{{end}}", "too many steps"),
        ('{{$a := "a"}}{{range 99}}{{$a = print $a $a}}{{end}}', "too long"),
        ("{{if 1}}" * 99, "nested"),
        ("{{" + "(" * 99 + "}}", "too many words or parentheses"),
        (r"{{/* \"\"}}", "unclosed action"),
    ],
)
def test_bad_and_endless_templates_are_refused(text: str, message: str) -> None:
    with pytest.raises(TemplateError, match=message):
        expand(text)


def test_any_text_yields_a_result_or_a_template_error() -> None:
    fragments = (
        """}}{{ }}{{ }}{{end if else range with $ $a := = , . .Slot .Labels ( ) | eq lt or len printf "%s" 2 nil"""
    )
    fragments += ' define template block break continue slice html urlquery "t"'
    random = Random(1)
    for _ in range(5000):
        with contextlib.suppress(TemplateError):
            expand("{{" + " ".join(random.choices(fragments.split(), k=random.randrange(7))) + "}}")
