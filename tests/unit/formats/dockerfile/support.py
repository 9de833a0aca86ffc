"""A frontend with prepared answers: images and files of the context come from mappings."""

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from engine.formats.dockerfile.frontend import build
from engine.formats.dockerfile.interface import (
    ExternalFrontend,
    LintWarning,
    Outcome,
    Question,
    ReadFiles,
    ReadTime,
    Request,
    ResolvedImage,
    ResolveImages,
    Unresolved,
    drive,
)
from engine.formats.llb.graph import Graph
from engine.formats.llb.operations import Operation, Platform, Source
from engine.lib.errors import Reason, Rejected

HOST = Platform(os="linux", architecture="amd64")
ENVIRONMENT = ("PATH=/usr/bin:/bin",)


def image(architecture: str = "amd64", **config: Any) -> bytes:
    """Return the configuration of an image with one layer."""
    document = {
        "architecture": architecture,
        "os": "linux",
        "config": {"Env": ENVIRONMENT, "Cmd": ["sh"], **config},
        "rootfs": {"type": "layers", "diff_ids": ["sha256:" + "1" * 64]},
        "history": [{"created_by": "base"}],
    }
    return json.dumps(document).encode()


IMAGES = {
    "docker.io/library/busybox:latest": image(),
    "docker.io/library/alpine:latest": image(),
    "docker.io/library/debian:latest": image(),
    "docker.io/library/custom:latest": image(
        User="app", WorkingDir="/srv", Labels={"a": "b"}, Entrypoint=["/entry"], Shell=["/bin/bash", "-c"]
    ),
    "docker.io/library/triggers:latest": image(OnBuild=["RUN echo trigger", "COPY a /b"]),
}


class Built(msgspec.Struct, kw_only=True):
    """The result, and the questions and warnings on the way."""

    outcome: Outcome | ExternalFrontend
    questions: list[Question]
    warnings: list[LintWarning]

    @property
    def graph(self) -> Graph:
        assert isinstance(self.outcome, Outcome)
        return self.outcome.images[0].graph

    @property
    def names(self) -> list[str]:
        return [self.graph.name(digest) for digest in self.graph.vertices]

    @property
    def operations(self) -> list[Operation]:
        return [vertex.operation for vertex in self.graph.vertices.values()]

    @property
    def image(self) -> dict[str, Any]:
        assert isinstance(self.outcome, Outcome)
        document: dict[str, Any] = json.loads(self.outcome.images[0].config)
        return document

    @property
    def config(self) -> dict[str, Any]:
        config: dict[str, Any] = self.image["config"]
        return config

    @property
    def rules(self) -> list[str]:
        return [warning.short.partition(":")[0] for warning in self.warnings]


def build_text(
    text: str | bytes,
    options: Mapping[str, str] | None = None,
    files: Mapping[str, bytes] | None = None,
    images: Mapping[str, bytes] = IMAGES,
    inputs: Mapping[str, Graph] | None = None,
    warnings: list[LintWarning] | None = None,
    no_context: Reason | None = None,
    run: Callable[[Request, Callable[[Question], Any]], Any] = lambda request, answer: drive(build(request), answer),
) -> Built:
    """Build a Dockerfile. files: `local://context/.dockerignore` etc. no_context: why reading it fails."""
    data = text.encode() if isinstance(text, str) else text
    contents = {"local://dockerfile/Dockerfile": data, **(files or {})}
    questions: list[Question] = []
    collected = [] if warnings is None else warnings

    def answer(question: Question) -> Any:
        questions.append(question)
        match question:
            case ReadFiles(paths=(".dockerignore",)) if no_context:
                raise Rejected(no_context, "no context")
            case ReadFiles():
                return _files(question, contents)
            case ResolveImages():
                return tuple(_resolved(query.reference, images) for query in question.images)
            case ReadTime():
                raise Rejected(Reason.NOT_FOUND, f"no time of {question.source.identifier}")
        collected.extend(question.warnings)
        return None

    request = Request(options=dict(options or {}), session="session", platform=HOST, inputs=inputs or {})
    return Built(outcome=run(request, answer), questions=questions, warnings=collected)


def _files(question: ReadFiles, contents: Mapping[str, bytes]) -> Mapping[str, bytes]:
    sources = [vertex.operation for vertex in question.graph.vertices.values() if isinstance(vertex.operation, Source)]
    where = sources[-1].identifier
    return {path: contents[f"{where}/{path}"] for path in question.paths if f"{where}/{path}" in contents}


def _resolved(reference: str, images: Mapping[str, bytes]) -> ResolvedImage | Unresolved:
    config = images.get(reference)
    if config is None:
        return Unresolved(message=f"{reference}: not found")
    return ResolvedImage(reference=reference, digest="sha256:" + hashlib.sha256(config).hexdigest(), config=config)


def lines_of(places: Sequence[Sequence[Any]]) -> list[list[int]]:
    """Return the line numbers of each place."""
    return [[span.start.line for span in ranges] for ranges in places]
