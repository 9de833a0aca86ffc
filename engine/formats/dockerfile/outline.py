"""The results of `docker build --call` and `--check`: JSON for programs, text for users.

Source: BuildKit's frontend/subrequests. Each result is metadata: `result.json`, `result.txt`, `version`.
"""

import base64
import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from engine.formats.dockerfile.stages import DeclaredArgument, SecretUse, StageState
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError, Ranges
from engine.formats.dockerfile.syntax.excerpt import excerpt
from engine.formats.dockerfile.syntax.instructions import Dockerfile
from engine.formats.dockerfile.syntax.lint import Finding
from engine.formats.llb.graph import SourceFile
from engine.lib.gocompat.json_fields import omit_empty

OUTLINE, TARGETS, LINT, DESCRIBE = (
    f"frontend.{name}" for name in ("outline", "targets", "lint", "subrequests.describe")
)
VERSION = b"1.0.0"
_DESCRIPTIONS = {
    OUTLINE: "List all parameters current build target supports",
    TARGETS: "List all targets current build supports",
    DESCRIBE: "List available subrequest types",
}


def _metadata(document: Any, text: str, **metadata: bytes) -> Mapping[str, bytes]:
    body = json.dumps(document, indent=2, ensure_ascii=False)
    return {"result.json": _encoded(body), "result.txt": _encoded(text), "version": VERSION, **metadata}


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
    return {
        "ranges": [
            {"start": omit_empty(line=span.start.line), "end": omit_empty(line=span.end.line)} for span in ranges
        ]
    }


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
            "description": description,
            "opts": target if name == OUTLINE else None if name == DESCRIBE else [],
            "inputs": None,
            "metadata": results,
            "refs": None,
        }
        for name, description in _DESCRIPTIONS.items()
    ]
    rows = [
        (name.removeprefix("frontend."), VERSION.decode(), description) for name, description in _DESCRIPTIONS.items()
    ]
    return _metadata(document, _table([("NAME", "VERSION", "DESCRIPTION"), *rows], 1))


def targets(dockerfile: Dockerfile, file: SourceFile) -> Mapping[str, bytes]:
    """Return the stages for `--target`."""
    last = dockerfile.stages[-1]
    entries = [
        omit_empty(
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
    return _metadata({"targets": entries, "sources": [_base64(file.data)]}, _table(rows, 1))


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


# -- outline -----------------------------------------------------------------------------------------------------------


def outline(target: StageState, file: SourceFile) -> Mapping[str, bytes]:
    """Return the arguments, secrets and agents that a target and its dependencies use."""
    arguments: dict[str, DeclaredArgument] = {}
    secrets: dict[str, SecretUse] = {}
    agents: dict[str, SecretUse] = {}
    for state in target.reachable():
        for name in _used_arguments(state):
            if name in state.declared:
                arguments.setdefault(name, state.declared[name])
        for all_uses, uses in ((secrets, state.secrets), (agents, state.agents)):
            for name, use in uses.items():
                all_uses.setdefault(name, use)
    stage = target.stage
    name, description = (stage.name, stage.description) if stage else ("", "")
    entries = [
        omit_empty(
            name=declared.argument.name,
            description=declared.argument.description,
            value=declared.value,
            location=_location(declared.ranges),
        )
        for declared in sorted(
            arguments.values(), key=lambda declared: declared.ranges[0].start.line if declared.ranges else 0
        )
    ]
    document = omit_empty(
        name=name,
        description=description,
        args=entries,
        secrets=_secret_entries(secrets),
        ssh=_secret_entries(agents),
        sources=[_base64(file.data)],
    )
    return _metadata(document, _outline_text(document))


def _used_arguments(state: StageState) -> Iterable[str]:
    """Return the used arguments, and those in their defaults."""
    names: dict[str, None] = {}
    stack = list(reversed(state.used))
    while stack:
        name = stack.pop()
        if name not in names:
            names[name] = None
            stack += state.declared[name].needs if name in state.declared else ()
    return names


def _secret_entries(uses: Mapping[str, SecretUse]) -> Sequence[Mapping[str, Any]]:
    ordered = sorted(uses.items(), key=lambda pair: pair[1].ranges[0].start.line)
    return [omit_empty(name=name, required=use.is_required, location=_location(use.ranges)) for name, use in ordered]


def _outline_text(document: Mapping[str, Any]) -> str:
    text = ""
    if "name" in document or "description" in document:
        rows = [("TARGET:", document.get("name", "(default)"))]
        if "description" in document:
            rows.append(("DESCRIPTION:", document["description"]))
        text += _table(rows, 1) + "\n"
    if "args" in document:
        cells = [(entry["name"], entry.get("value", ""), entry.get("description", "")) for entry in document["args"]]
        text += _table([("BUILD ARG", "VALUE", "DESCRIPTION"), *cells], 3) + "\n"
    for key, title in (("secrets", "SECRET"), ("ssh", "SSH")):
        if key in document:
            pairs = [(entry["name"], "true" if entry.get("required") else "") for entry in document[key]]
            text += _table([(title, "REQUIRED"), *pairs], 3) + "\n"
    return text


# -- lint --------------------------------------------------------------------------------------------------------------


def check(findings: Sequence[Finding], error: DockerfileSyntaxError | None, file: SourceFile) -> Mapping[str, bytes]:
    """Return the output of `--check`. `result.statuscode` is 1 if there are findings."""
    warnings = [
        {
            **omit_empty(
                ruleName=finding.rule.name,
                description=finding.rule.description,
                url=finding.rule.url,
                detail=finding.detail,
            ),
            "location": _location(finding.ranges),
        }
        for finding in findings
    ]
    source = omit_empty(filename=file.filename, data=_base64(file.data), language=file.language)
    document: dict[str, Any] = {"warnings": warnings or None, "sources": [source]}
    if error is not None:
        merged = _merged(error.places)
        document["buildError"] = {"message": error.message, "location": _location(merged) if error.places else {}}
    lines = file.data.decode(errors="replace").split("\n")
    text = ""
    for finding in sorted(findings, key=lambda finding: finding.ranges[0].start.line if finding.ranges else 0):
        address = f" - {finding.rule.url}" if finding.rule.url else ""
        text += f"\nWARNING: {finding.rule.name}{address}\n{finding.detail}\n"
        text += excerpt(file.filename, lines, finding.ranges)
    status = b"1" if findings or error else b"0"
    return _metadata(document, text, **{"result.statuscode": status})


def _merged(places: Sequence[Ranges]) -> Ranges:
    """Merge equal and consecutive lines to one range."""
    merged: list[Any] = []
    for span in sorted((span for ranges in places for span in ranges), key=lambda span: span.start.line):
        if merged and span.start.line <= merged[-1].end.line:
            continue
        merged.append(span)
    return tuple(merged)
