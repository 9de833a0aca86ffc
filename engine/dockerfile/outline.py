"""The results of `docker build --call` and `--check`: JSON for programs, text for users.

Source: BuildKit's frontend/subrequests. Each result is metadata: `result.json`, `result.txt`, `version`.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from engine.dockerfile.lint import Finding
from engine.dockerfile.stages import Asked, Declared, StageState
from engine.dockerfile.syntax.errors import DockerfileSyntaxError, Ranges
from engine.dockerfile.syntax.excerpt import excerpt
from engine.dockerfile.syntax.instructions import Dockerfile
from engine.llb.graph import SourceFile

OUTLINE, TARGETS, LINT, DESCRIBE = (
    f"frontend.{name}" for name in ("outline", "targets", "lint", "subrequests.describe")
)
VERSION = b"1.0.0"
_DESCRIPTIONS = {
    OUTLINE: "List all parameters current build target supports",
    TARGETS: "List all targets current build supports",
    DESCRIBE: "List available subrequest types",
}


def _answer(document: Any, text: str, **more: bytes) -> Mapping[str, bytes]:
    body = json.dumps(document, indent=2, ensure_ascii=False)
    return {"result.json": _encoded(body), "result.txt": _encoded(text), "version": VERSION, **more}


def _encoded(text: str) -> bytes:
    return text.encode(errors="surrogateescape").decode(errors="replace").encode()


def _table(rows: Sequence[Sequence[str]], padding: int) -> str:
    """Return columns with the width of their longest cell; the last one is not padded."""
    widths = [max(len(row[column]) for row in rows) + padding for column in range(len(rows[0]) - 1)]
    return "".join(
        "".join(f"{cell:{width}}" for cell, width in zip(row, widths, strict=False)) + f"{row[-1]}\n" for row in rows
    )


def _location(ranges: Ranges) -> Mapping[str, Any]:
    """Return protobuf's JSON in Go's own encoding, which omits zeros."""
    return {"ranges": [{"start": _given(line=one.start.line), "end": _given(line=one.end.line)} for one in ranges]}


def _given(**fields: Any) -> Mapping[str, Any]:
    return {name: value for name, value in fields.items() if value}


# -- questions ---------------------------------------------------------------------------------------------------------


def describe() -> Mapping[str, bytes]:
    """Return the supported requests."""
    target = [{"name": "target", "description": "Target build stage"}]
    results = [{"name": name, "description": ""} for name in ("result.json", "result.txt")]
    document = [
        {
            "name": name,
            "version": VERSION.decode(),
            "type": "rpc",
            "description": words,
            "opts": target if name == OUTLINE else None if name == DESCRIBE else [],
            "inputs": None,
            "metadata": results,
            "refs": None,
        }
        for name, words in _DESCRIPTIONS.items()
    ]
    rows = [(name.removeprefix("frontend."), VERSION.decode(), words) for name, words in _DESCRIPTIONS.items()]
    return _answer(document, _table([("NAME", "VERSION", "DESCRIPTION"), *rows], 1))


def targets(dockerfile: Dockerfile, file: SourceFile) -> Mapping[str, bytes]:
    """Return the stages for `--target`."""
    last = dockerfile.stages[-1]
    listed = [
        _given(
            name=stage.name,
            default=stage is last,
            description=stage.description,
            base=stage.base,
            platform=stage.platform,
            location=_location(stage.ranges),
        )
        for stage in dockerfile.stages
    ]
    rows = [("TARGET", "DESCRIPTION")]
    for stage in dockerfile.stages:
        default = ("(default)" if not stage.name else f"{stage.name} (default)") if stage is last else stage.name
        rows.append((default, stage.description))
    return _answer({"targets": listed, "sources": [_base64(file.data)]}, _table(rows, 1))


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


# -- outline -----------------------------------------------------------------------------------------------------------


def outline(target: StageState, file: SourceFile) -> Mapping[str, bytes]:
    """Return the arguments, secrets and agents that a target and its dependencies use."""
    arguments: dict[str, Declared] = {}
    secrets: dict[str, Asked] = {}
    agents: dict[str, Asked] = {}
    for state in target.reachable():
        for name in _with_needs(state):
            if name in state.declared:
                arguments.setdefault(name, state.declared[name])
        for found, asked in ((secrets, state.secrets), (agents, state.agents)):
            for name, one in asked.items():
                found.setdefault(name, one)
    stage = target.stage
    name, description = (stage.name, stage.description) if stage else ("", "")
    listed = [
        _given(
            name=one.argument.name,
            description=one.argument.description,
            value=one.value,
            location=_location(one.ranges),
        )
        for one in sorted(arguments.values(), key=lambda one: one.ranges[0].start.line if one.ranges else 0)
    ]
    document = _given(
        name=name,
        description=description,
        args=listed,
        secrets=_asked(secrets),
        ssh=_asked(agents),
        sources=[_base64(file.data)],
    )
    return _answer(document, _outline_text(document))


def _with_needs(state: StageState) -> Iterable[str]:
    """Return the used arguments, and those in their defaults."""
    found: dict[str, None] = {}
    stack = list(reversed(state.used))
    while stack:
        name = stack.pop()
        if name not in found:
            found[name] = None
            stack += state.declared[name].needs if name in state.declared else ()
    return found


def _asked(asked: Mapping[str, Asked]) -> Sequence[Mapping[str, Any]]:
    ordered = sorted(asked.items(), key=lambda pair: pair[1].ranges[0].start.line)
    return [_given(name=name, required=one.is_required, location=_location(one.ranges)) for name, one in ordered]


def _outline_text(document: Mapping[str, Any]) -> str:
    text = ""
    if "name" in document or "description" in document:
        rows = [("TARGET:", document.get("name", "(default)"))]
        if "description" in document:
            rows.append(("DESCRIPTION:", document["description"]))
        text += _table(rows, 1) + "\n"
    if "args" in document:
        cells = [(one["name"], one.get("value", ""), one.get("description", "")) for one in document["args"]]
        text += _table([("BUILD ARG", "VALUE", "DESCRIPTION"), *cells], 3) + "\n"
    for key, title in (("secrets", "SECRET"), ("ssh", "SSH")):
        if key in document:
            pairs = [(one["name"], "true" if one.get("required") else "") for one in document[key]]
            text += _table([(title, "REQUIRED"), *pairs], 3) + "\n"
    return text


# -- lint --------------------------------------------------------------------------------------------------------------


def check(findings: Sequence[Finding], fault: DockerfileSyntaxError | None, file: SourceFile) -> Mapping[str, bytes]:
    """Return the output of `--check`. `result.statuscode` is 1 if there are findings."""
    warnings = [
        {
            **_given(ruleName=one.rule.name, description=one.rule.description, url=one.rule.url, detail=one.detail),
            "location": _location(one.ranges),
        }
        for one in findings
    ]
    source = _given(filename=file.filename, data=_base64(file.data), language=file.language)
    document: dict[str, Any] = {"warnings": warnings or None, "sources": [source]}
    if fault is not None:
        merged = _merged(fault.places)
        document["buildError"] = {"message": fault.message, "location": _location(merged) if fault.places else {}}
    lines = file.data.decode(errors="replace").split("\n")
    text = ""
    for one in sorted(findings, key=lambda one: one.ranges[0].start.line if one.ranges else 0):
        address = f" - {one.rule.url}" if one.rule.url else ""
        text += f"\nWARNING: {one.rule.name}{address}\n{one.detail}\n{excerpt(file.filename, lines, one.ranges)}"
    status = b"1" if findings or fault else b"0"
    return _answer(document, text, **{"result.statuscode": status})


def _merged(places: Sequence[Ranges]) -> Ranges:
    """Merge equal and consecutive lines to one range."""
    merged: list[Any] = []
    for one in sorted((one for ranges in places for one in ranges), key=lambda one: one.start.line):
        if merged and one.start.line <= merged[-1].end.line:
            continue
        merged.append(one)
    return tuple(merged)
