"""The messages between the engine and the worker that runs the Dockerfile frontend (tasks.py).

The worker reports a `Report`. The engine answers each question with one line of JSON on the worker's stdin, an
`Answer`. Graphs travel as BuildKit's `Definition`, so the engine checks them like the graphs of a client.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import asdict

from engine.aggregates.values.container.config import ContainerConfig
from engine.formats.dockerfile.interface import (
    BuiltImage,
    DockerfileError,
    ExternalFrontend,
    InstructionError,
    Listing,
    Outcome,
    Question,
    ReadFiles,
    ReadTime,
    Request,
    ResolveImages,
    UnsupportedError,
    Warn,
)
from engine.formats.llb.graph import Range, SourceFile, from_definition, to_definition
from engine.formats.llb.operations import Platform
from engine.lib.errors import Reason, Rejected


def _fields_of(message: msgspec.Struct, **replacements: Any) -> dict[str, Any]:
    return asdict(message) | replacements


class EncodedRequest(msgspec.Struct, frozen=True):
    """A `Request` whose graphs are definitions."""

    options: Mapping[str, str]
    session: str
    platform: Platform
    inputs: Mapping[str, bytes]
    is_classic: bool

    @classmethod
    def of(cls, request: Request) -> EncodedRequest:
        inputs = {name: to_definition(graph) for name, graph in request.inputs.items()}
        return cls(**_fields_of(request, inputs=inputs))

    def decode(self) -> Request:
        inputs = {name: from_definition(definition) for name, definition in self.inputs.items()}
        return Request(**_fields_of(self, inputs=inputs))


class _ReadFiles(msgspec.Struct, frozen=True, tag=True):
    graph: bytes
    paths: tuple[str, ...]
    length: int


class _Image(msgspec.Struct, frozen=True):
    id: str
    platform: Platform
    graph: bytes
    config: bytes
    base_config: bytes
    epoch_s: int | None
    scanned: Mapping[str, bytes]
    listing: Listing

    @classmethod
    def of(cls, image: BuiltImage) -> _Image:
        scanned = {name: to_definition(graph) for name, graph in image.scanned.items()}
        return cls(**_fields_of(image, graph=to_definition(image.graph), scanned=scanned))

    def decode(self) -> BuiltImage:
        scanned = {name: from_definition(definition) for name, definition in self.scanned.items()}
        graph = from_definition(self.graph, self.listing.earlier)
        return BuiltImage(**_fields_of(self, graph=graph, scanned=scanned))


class _Outcome(msgspec.Struct, frozen=True, tag=True):
    images: tuple[_Image, ...]
    multi_platform: bool
    metadata: Mapping[str, bytes]


class Failure(msgspec.Struct, frozen=True, tag=True):
    """A `Rejected`. Each optional field has the attributes of one of the frontend's subclasses."""

    reason: Reason
    message: str
    position: tuple[tuple[tuple[Range, ...], ...], SourceFile | None] | None = None
    heading: str | None = None
    unsupported: tuple[str, str, str] | None = None

    @classmethod
    def of(cls, error: Rejected) -> Failure:
        return cls(
            error.reason,
            error.message,
            position=(error.ranges, error.file) if isinstance(error, DockerfileError) else None,
            heading=error.heading if isinstance(error, InstructionError) else None,
            unsupported=(error.summary, error.kind, error.name) if isinstance(error, UnsupportedError) else None,
        )

    def decode(self) -> Rejected:
        if self.position is not None:
            return DockerfileError(self.message, *self.position)
        if self.heading is not None:
            return InstructionError(self.message, self.heading)
        if self.unsupported is not None:
            return UnsupportedError(*self.unsupported)
        return Rejected(self.reason, self.message)


class Changes(msgspec.Struct, frozen=True):
    """The instructions of `docker commit --change`, and the configuration to apply them to."""

    config: ContainerConfig
    instructions: Sequence[str]


class Answer(msgspec.Struct, frozen=True):
    """The answer to a question, whose type depends on the question, or the reason why there is none."""

    value: Any = None
    failure: Failure | None = None


Report = _ReadFiles | ResolveImages | ReadTime | Warn | _Outcome | ExternalFrontend | Failure
Message = Question | Outcome | ExternalFrontend | Rejected
"""What a report stands for."""


def to_report(message: Message) -> Report:
    """Return the report for a question or a result. Raises ValueError if a graph has a text that is not Unicode."""
    match message:
        case ReadFiles():
            return _ReadFiles(to_definition(message.graph), message.paths, message.length)
        case Outcome():
            return _Outcome(tuple(map(_Image.of, message.images)), message.multi_platform, message.metadata)
        case Rejected():
            return Failure.of(message)
    return message


def from_report(report: Report) -> Message:
    """Return what a report stands for. Raises Rejected if one of its graphs is invalid or too large."""
    match report:
        case _ReadFiles():
            return ReadFiles(graph=from_definition(report.graph), paths=report.paths, length=report.length)
        case _Outcome():
            images = tuple(image.decode() for image in report.images)
            return Outcome(images=images, multi_platform=report.multi_platform, metadata=report.metadata)
        case Failure():
            return report.decode()
    return report
