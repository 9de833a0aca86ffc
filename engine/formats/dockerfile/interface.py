"""The input of the Dockerfile frontend, its questions, and its result.

The frontend does no I/O. It is a generator: it yields questions, the caller sends the answers, and its return value is
the `Outcome`. If a question fails, the caller throws the error into the generator (`generator.throw`), so that the
frontend can add the line of the Dockerfile. `drive` in this module shows the loop.
"""

from collections.abc import Awaitable, Callable, Generator, Mapping
from typing import Any

import msgspec

from engine.aggregates.values.ids import Digest
from engine.formats.llb.graph import Excerpt, Graph, Range, SourceFile
from engine.formats.llb.operations import Input, Platform, Source
from engine.lib.errors import Reason, Rejected

DOCKERFILE, DOCKERFILE_VERSION = "dockerfile.v0", "1.29.0"
"""The frontend's name in requests, and the version of `docker/dockerfile` whose language it reads, with labs."""


class Value(msgspec.Struct, frozen=True, kw_only=True):
    """The base class of the values below."""


class Request(Value, frozen=True):
    """The input of the frontend.

    Attributes:
        options: The attributes of BuildKit's frontend `dockerfile.v0` (`filename`, `target`, `build-arg:NAME`).
        session: The session of the client whose files are read.
        platform: The host's platform.
        inputs: Graphs that the client named. Their image configurations are in `options` (`input-metadata:NAME`).
        is_classic: Use the rules of Docker's classic builder (docs/internals/design/build.md).
    """

    options: Mapping[str, str]
    session: str
    platform: Platform
    inputs: Mapping[str, Graph] = {}
    is_classic: bool = False


# -- questions ---------------------------------------------------------------------------------------------------------


class ReadFiles(Value, frozen=True):
    """Solve a graph, and read files of its result.

    The answer maps paths to bytes, without missing files.

    Attributes:
        length: The maximal number of bytes of each file; 0 for all.
    """

    graph: Graph
    paths: tuple[str, ...]
    length: int = 0


class ImageQuery(Value, frozen=True):
    """A question about the configuration of an image.

    Attributes:
        mode: `pull` asks the registry also for an image that is here.
        name: The name to show in the progress.
        layout: The client's OCI layout to search instead of a registry, as (session, store).
    """

    reference: str
    platform: Platform
    mode: str
    name: str
    layout: tuple[str, str] | None = None


class ResolveImages(Value, frozen=True, tag=True):
    """Resolve images concurrently. The answer has a ResolvedImage or an Unresolved for each query, in order."""

    images: tuple[ImageQuery, ...]


class ResolvedImage(Value, frozen=True, tag=True):
    """An image that was found.

    Attributes:
        digest: The digest of its manifest or index; "" for an image without one.
        config: The configuration blob.
    """

    reference: str
    digest: str
    config: bytes


class Unresolved(Value, frozen=True, tag=True):
    """An image that was not found.

    Attributes:
        message: The reason, for users.
        converted: What a policy has made of it, if that is not an image.
    """

    message: str
    converted: Source | None = None


class ReadTime(Value, frozen=True, tag=True):
    """The creation time of a remote source: a commit's time, or `Last-Modified`. Answer: Unix seconds or None."""

    source: Source
    name: str


class Warn(Value, frozen=True, tag=True):
    """Show warnings with the vertex that read the Dockerfile. Answer: None."""

    vertex: str
    warnings: tuple[LintWarning, ...]


class LintWarning(Value, frozen=True):
    """A warning about a Dockerfile.

    Attributes:
        short: The line that users see.
        detail: Explains the rule, as does `url`.
    """

    short: str
    detail: str = ""
    url: str = ""
    ranges: tuple[Range, ...] = ()
    file: SourceFile | None = None


Question = ReadFiles | ResolveImages | ReadTime | Warn
type Asking[T] = Generator[Question, Any, T]
"""A computation that needs answers."""
Answerer = Callable[[Question], Awaitable[object]]
"""Returns the answer to a question, or raises Rejected."""


# -- the outcome -------------------------------------------------------------------------------------------------------


class ListedInstruction(Value, frozen=True):
    """An instruction as the classic builder shows it.

    Attributes:
        heading: The instruction's heading, such as `Step 2/3 : RUN make`.
        vertices: The vertices that were created from it.
        triggers: How many ONBUILD instructions a FROM brings.
    """

    heading: str
    vertices: tuple[Digest, ...]
    is_from: bool
    triggers: int


class Listing(Value, frozen=True):
    """A Dockerfile as the classic builder goes through it.

    Attributes:
        earlier: The results of the stages before the target.
        unused: Build arguments without an ARG.
    """

    instructions: tuple[ListedInstruction, ...] = ()
    earlier: tuple[Input, ...] = ()
    unused: tuple[str, ...] = ()


class BuiltImage(Value, frozen=True):
    """The graph of one platform, and the configuration of its image.

    Attributes:
        id: The platform's name, by which BuildKit's results are keyed.
        config: JSON, without the new `rootfs.diff_ids`, which the exporter adds.
        base_config: The configuration of the base image.
        epoch_s: SOURCE_DATE_EPOCH.
        scanned: Stages and the context by name, if the Dockerfile wants them in the SBOM.
        listing: The listing of the instructions; only for the classic builder.
    """

    id: str
    platform: Platform
    graph: Graph
    config: bytes
    base_config: bytes = b""
    epoch_s: int | None = None
    scanned: Mapping[str, Graph] = {}
    listing: Listing = Listing()


class Outcome(Value, frozen=True):
    """The result of the frontend.

    Attributes:
        images: The images to solve, in the requested order.
        multi_platform: Results are named by platform even if there is only one.
        metadata: The result of `--call` and `--check`, instead of images.
    """

    images: tuple[BuiltImage, ...] = ()
    multi_platform: bool = False
    metadata: Mapping[str, bytes] = {}


class ExternalFrontend(Value, frozen=True, tag=True):
    """Another frontend to run, because `# syntax=` names an image that is not Docker's Dockerfile frontend.

    Attributes:
        options: The options to run it with.
        directive: The position of `# syntax=`; None if the user has named the image.
    """

    image: str
    options: Mapping[str, str]
    directive: Excerpt | None = None


class DockerfileError(Rejected):
    """An error in the Dockerfile.

    Attributes:
        ranges: A group of ranges of `file` for each position, innermost first.
    """

    def __init__(
        self, message: str, ranges: tuple[tuple[Range, ...], ...] = (), file: SourceFile | None = None
    ) -> None:
        super().__init__(Reason.INVALID, message)
        self.ranges = ranges
        self.file = file


class InstructionError(Rejected):
    """An error that the classic builder reports in its output, after the heading of an instruction."""

    def __init__(self, message: str, heading: str) -> None:
        super().__init__(Reason.INVALID, message)
        self.heading = heading


class UnsupportedError(Rejected):
    """The frontend lacks a capability or a request, so that the client can try another way.

    Attributes:
        summary: The message without the name of what is lacking.
        kind: BuildKit's name of the error, `FrontendCap` or `Subrequest`.
    """

    def __init__(self, summary: str, kind: str, name: str) -> None:
        super().__init__(Reason.NOT_IMPLEMENTED, f"{summary} {name}")
        self.summary = summary
        self.kind = kind
        self.name = name


Frontend = Generator[Question, Any, Outcome | ExternalFrontend]


def drive(frontend: Frontend, answer: Callable[[Question], Any]) -> Outcome | ExternalFrontend:
    """Run a frontend with a function that returns each answer, or raises Rejected."""
    try:
        question = next(frontend)
        while True:
            try:
                reply = answer(question)
            except Rejected as error:
                question = frontend.throw(error)
            else:
                question = frontend.send(reply)
    except StopIteration as ended:
        outcome: Outcome | ExternalFrontend = ended.value
        return outcome


async def drive_async[T](asking: Asking[T], answer: Answerer) -> T:
    """Like `drive`, for a function that waits for each answer. The computation runs on the caller's event loop."""
    try:
        question = next(asking)
        while True:
            try:
                reply = await answer(question)
            except Rejected as error:
                question = asking.throw(error)
            else:
                question = asking.send(reply)
    except StopIteration as ended:
        result: T = ended.value
        return result
