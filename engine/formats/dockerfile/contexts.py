"""The sources of a build's files: the main context, the Dockerfile, and named contexts.

Methods that are generators yield questions to the caller (interface.py). Source: BuildKit's frontend/dockerui.
"""

import json
from collections.abc import Generator, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from engine.aggregates.values.image import reference as references
from engine.formats.dockerfile import platforms
from engine.formats.dockerfile.git import parse_git
from engine.formats.dockerfile.image import ImageDraft
from engine.formats.dockerfile.interface import (
    ImageQuery,
    Question,
    ReadFiles,
    Request,
    ResolvedImage,
    ResolveImages,
    Unresolved,
)
from engine.formats.dockerfile.steps import GraphResult, LazyTree, Output, StepDraft, assemble, named
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.formats.llb import ignore
from engine.formats.llb.graph import SourceFile, to_definition
from engine.formats.llb.operations import NONE, Copy, File, FileAction, Platform, Source
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat.slash_paths import clean, join
from engine.lib.gocompat.text import quoted

IGNORE_FILE = ".dockerignore"
SCRATCH = "scratch"
_ARCHIVES = (b"BZh", b"\x1f\x8b\x08", b"\xfd7zXZ\x00", b"\x28\xb5\x2f\xfd")
_TAR_MAGIC = slice(257, 262)


class NamedContext(msgspec.Struct, frozen=True, kw_only=True):
    """`--build-context name=value`.

    Attributes:
        label: The name, with the platform if the option has one.
    """

    name: str
    label: str
    value: str


class LoadedContext(msgspec.Struct, frozen=True, kw_only=True):
    """The files of a named context.

    Attributes:
        image: Set if the context is an image.
        config: The image's configuration blob.
    """

    output: Output | None
    image: ImageDraft | None = None
    config: bytes = b""


class Contexts:
    """The contexts of one build. It caches the answers, so that no question is repeated."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self._options = request.options
        self.filename = request.options.get("filename", "Dockerfile")
        self._main: Output | None = None
        self._dockerfile: Output | None = None
        self._is_remote = False
        self._ignore: bytes | None = None
        self._ignore_name = IGNORE_FILE
        self._images: dict[tuple[str, Platform], ResolvedImage | Unresolved] = {}

    def resolve(
        self, queries: Iterable[ImageQuery]
    ) -> Generator[Question, Any, Mapping[tuple[str, Platform], ResolvedImage | Unresolved]]:
        """Request all images that are not known yet, in one question."""
        distinct = {(query.reference, query.platform): query for query in queries}
        unknown = {key: query for key, query in distinct.items() if key not in self._images}
        if unknown:
            answers = yield ResolveImages(images=tuple(unknown.values()))
            self._images |= zip(unknown, answers, strict=True)
        return self._images

    # -- the main context and the Dockerfile ---------------------------------------------------------------------------

    def open(self) -> Generator[Question, Any]:
        """Determine the kind of the main context.

        That is local files, a git repository, a file behind a URL, or the result of another build.
        """
        location = self._options.get(self._options.get("contextkey", "context"), "")
        keep_git = self._options.get("build-arg:BUILDKIT_CONTEXT_KEEP_GIT_DIR", "").lower() in ("1", "t", "true")
        times = "commit" if self._options.get("build-arg:SOURCE_DATE_EPOCH") else ""
        git = parse_git(location)
        if git is not None:
            source = git.source(keep_git=keep_git, times=times)
            self._main = _source(source, f"[internal] load git source {location}")
            self._dockerfile = self._main
        elif location.startswith(("http://", "https://")):
            yield from self._open_url(location)
        else:
            inputs = self._request.inputs
            self._main = Output(GraphResult(inputs["context"])) if "context" in inputs else None
            self._dockerfile = Output(GraphResult(inputs["dockerfile"])) if "dockerfile" in inputs else None
        self._is_remote = self._main is not None
        folder = self._options.get("contextsubdir")
        if self._main is not None and folder is not None:
            self._main = _copy_to_new_tree(
                self._main, Copy(src=join("/", folder), dest="/", mode=NONE, dir_contents=True)
            )
        if "dockerfilekey" in self._options:
            self._dockerfile = None

    def _open_url(self, address: str) -> Generator[Question, Any]:
        # An archive is unpacked; any other file is the Dockerfile itself.
        source = Source(identifier=address, attributes={"http.filename": "context"})
        fetched = _source(source, "[internal] load remote build context")
        files = yield ReadFiles(graph=assemble(fetched), paths=("context",), length=1024)
        start = files.get("context", b"")
        if start.startswith(_ARCHIVES) or start[_TAR_MAGIC] == b"ustar":
            self._main = _copy_to_new_tree(fetched, Copy(src="/context", dest="/", mode=NONE, unpack=True))
        else:
            self._main = fetched
            self.filename = "context"
        self._dockerfile = self._main

    def read_dockerfile(self) -> Generator[Question, Any, tuple[SourceFile, str]]:
        """Return the Dockerfile, and the vertex that read it. Its own `.dockerignore` is read with it."""
        name = self.filename
        paths = dockerfile_paths(name)
        output = self._dockerfile or self._local(
            self._options.get("dockerfilekey", "dockerfile"),
            f"[internal] load build definition from {name}",
            follow=paths,
        )
        graph = assemble(output)
        files = yield ReadFiles(graph=graph, paths=tuple(paths))
        data = next((files[path] for path in (name, *paths[2:]) if path in files), None)
        if data is None:
            raise DockerfileSyntaxError(f"failed to read dockerfile: open {name}: no such file or directory")
        if paths[1] in files:
            self._ignore_name = paths[1]
            self._ignore = files[self._ignore_name]
        file = SourceFile(filename=name, data=data, definition=to_definition(graph), language="Dockerfile")
        return file, graph.result.digest if graph.result else ""

    def ignored(self) -> Generator[Question, Any, tuple[str, ...]]:
        """Return the patterns of the main context's `.dockerignore`; none for contexts that are not local."""
        if self._is_remote:
            return ()
        if self._ignore is None:
            output = self._local("context", f"[internal] load {IGNORE_FILE}", follow=[IGNORE_FILE], hint=IGNORE_FILE)
            try:
                files = yield ReadFiles(graph=assemble(output), paths=(IGNORE_FILE,))
            except Rejected as error:
                # A client need not have a context. After any other error, it would send the files that it should not.
                if error.reason is not Reason.NOT_FOUND:
                    raise
                files = {}
            self._ignore = files.get(IGNORE_FILE, b"")
        return self._patterns()

    def _patterns(self) -> tuple[str, ...]:
        try:
            return ignore.parse_ignore_file(self._ignore or b"")
        except Rejected as error:
            raise DockerfileSyntaxError(
                f"failed to read dockerignore patterns: failed parsing {self._ignore_name}: {error}"
            ) from error

    def main(self, paths: Iterable[str]) -> Output:
        """Return the part of the main context that is needed for these paths. Call `ignored` before."""
        if self._main is not None:
            return self._main
        name = "[internal] load build context"
        return self._local("context", name, follow=_follow_paths(paths), excluded=self._patterns(), is_incremental=True)

    def _local(
        self,
        source: str,
        name: str,
        follow: Sequence[str] = (),
        excluded: Sequence[str] = (),
        hint: str = "",
        is_incremental: bool = False,
        key: str = "",
    ) -> Output:
        """Return files of the client. With `is_incremental`, only changed files are sent again."""
        attributes = {
            "local.session": self._options.get(f"local-sessionid:{source}", self._request.session),
            "local.followpaths": _json_list(follow),
            "local.excludepatterns": _json_list(excluded),
            "local.sharedkeyhint": key or (f"{source}-{hint}" if hint else source),
            "local.differ": "" if is_incremental else "none",
        }
        non_empty = {name: value for name, value in attributes.items() if value}
        return _source(Source(identifier=f"local://{source}", attributes=non_empty), name)

    # -- contexts by name ----------------------------------------------------------------------------------------------

    def find(self, name: str, platform: Platform) -> NamedContext | None:
        """Return the context that replaces a stage or an image. Raises DockerfileSyntaxError."""
        if name.lower() in (SCRATCH, "context"):
            return None
        try:
            familiar = references.parse(name).familiar.removesuffix(":latest")
        except Rejected as error:
            raise DockerfileSyntaxError(f"invalid context name {name}: {error}") from error
        for label in (f"{familiar}::{platforms.format_platform(platforms.normalized(platform))}", familiar):
            if f"context:{label}" in self._options:
                return NamedContext(name=familiar, label=label, value=self._options[f"context:{label}"])
        return None

    def load(
        self, context: NamedContext, platform: Platform, mode: str, paths: Iterable[str]
    ) -> Generator[Question, Any, LoadedContext]:
        """Return the files of a named context. Raises DockerfileSyntaxError.

        `paths` are the files that are read from it. They are iterated only when the graph is assembled.
        """
        kind, colon, rest = context.value.partition(":")
        if not colon:
            raise DockerfileSyntaxError(f"invalid context specifier {context.value} for {context.label}")
        if kind == "docker-image":
            return (yield from self._load_image(context, rest.removeprefix("//"), platform, mode, paths))
        if kind == "oci-layout":
            return (yield from self._load_layout(context, rest.removeprefix("//"), platform))
        if kind == "local":
            return (yield from self._load_local(context, rest, paths))
        if kind == "input":
            return self._load_input(context, rest)
        git = parse_git(context.value)
        if git is not None:
            return LoadedContext(output=_source(git.source(), f"[internal] load git source {context.value}"))
        if kind in ("http", "https"):
            source = Source(identifier=context.value, attributes={"http.filename": "context"})
            return LoadedContext(output=_source(source, f"[context {context.label}] {context.value}"))
        if kind == "git" or kind.startswith("git@"):
            raise DockerfileSyntaxError(f"invalid git context {context.value}")
        raise DockerfileSyntaxError(f"unsupported context source {kind} for {context.label}")

    def _load_image(
        self, context: NamedContext, name: str, platform: Platform, mode: str, paths: Iterable[str]
    ) -> Generator[Question, Any, LoadedContext]:
        if name == SCRATCH:
            return LoadedContext(output=None)
        reference = str(_reference(name).with_default_tag())
        prefix = f"[context {context.label}]"
        query = ImageQuery(reference=reference, platform=platform, mode=mode, name=f"{prefix} load metadata for {name}")
        (resolved,) = yield ResolveImages(images=(query,))
        if isinstance(resolved, Unresolved):
            if resolved.converted is None:
                raise DockerfileSyntaxError(resolved.message)
            kind, _, local_name = resolved.converted.identifier.partition("://")
            if kind == "local":
                return (yield from self._load_local(context, local_name, paths))
            return LoadedContext(output=_source(resolved.converted, f"{prefix} {name}"))
        source = Source(identifier=f"docker-image://{resolved.reference}")
        return _image_context(resolved, _source(source, f"{prefix} {name}", platform))

    def _load_layout(
        self, context: NamedContext, name: str, platform: Platform
    ) -> Generator[Question, Any, LoadedContext]:
        store, at, digest = name.partition("@")
        store = store.partition(":")[0]  # without the tag, which the client has resolved
        if not at:
            raise DockerfileSyntaxError(f"oci-layout reference {quoted(name)} has no digest")
        reference = str(msgspec.structs.replace(_reference(context.name), digest=digest))
        prefix = f"[context {context.label}]"
        query = ImageQuery(
            reference=reference,
            platform=platform,
            mode="",
            name=f"{prefix} load metadata for {reference}",
            layout=(self._request.session, store),
        )
        resolved = yield from _resolve(query)
        attributes = {"oci.session": self._request.session, "oci.store": store}
        source = Source(identifier=f"oci-layout://{reference}", attributes=attributes)
        return _image_context(resolved, _source(source, f"{prefix} OCI load from client", platform))

    def _load_local(
        self, context: NamedContext, source: str, paths: Iterable[str]
    ) -> Generator[Question, Any, LoadedContext]:
        prefix = f"[context {context.label}]"
        hint = f"context:{context.label}-"
        output = self._local(source, f"{prefix} load {IGNORE_FILE}", follow=[IGNORE_FILE], key=hint + IGNORE_FILE)
        files = yield ReadFiles(graph=assemble(output), paths=(IGNORE_FILE,))
        try:
            excluded = ignore.parse_ignore_file(files.get(IGNORE_FILE, b""))
        except Rejected as error:
            raise DockerfileSyntaxError(f"failed parsing {IGNORE_FILE}: {error}") from error
        key = hint + self._options.get(f"sharedkey:localdir:{context.label}", "")

        def make() -> Output:
            name = f"{prefix} load from client"
            return self._local(
                source, name, follow=_follow_paths(paths), excluded=excluded, is_incremental=True, key=key
            )

        return LoadedContext(output=Output(LazyTree(make)))

    def _load_input(self, context: NamedContext, name: str) -> LoadedContext:
        """Return the result of an earlier build of the client, with its image's configuration."""
        graph = self._request.inputs.get(name)
        if graph is None:
            raise DockerfileSyntaxError(f"invalid input {name} for {context.label}")
        output = Output(GraphResult(graph)) if graph.result else None
        metadata = self._options.get(f"input-metadata:{name}")
        if metadata is None:
            return LoadedContext(output=output)
        try:
            config = msgspec.json.decode(metadata, type=dict[str, bytes]).get("containerimage.config", b"")
            image = ImageDraft.parse(config) if config else None
        except (msgspec.DecodeError, Rejected) as error:
            raise DockerfileSyntaxError(f"failed to parse input metadata {metadata}: {error}") from error
        return LoadedContext(output=output, image=image, config=config)


def _resolve(query: ImageQuery) -> Generator[Question, Any, ResolvedImage]:
    (answer,) = yield ResolveImages(images=(query,))
    if isinstance(answer, Unresolved):
        raise DockerfileSyntaxError(answer.message)
    resolved: ResolvedImage = answer
    return resolved


def _image_context(resolved: ResolvedImage, output: Output) -> LoadedContext:
    try:
        return LoadedContext(output=output, image=ImageDraft.parse(resolved.config), config=resolved.config)
    except Rejected as error:
        raise DockerfileSyntaxError(f"failed to parse image config: {error}") from error


def _reference(name: str) -> references.Reference:
    try:
        return references.parse(name)
    except Rejected as error:
        raise DockerfileSyntaxError(str(error)) from error


def _source(source: Source, name: str, platform: Platform | None = None) -> Output:
    return Output(StepDraft(operation=source, metadata=named(name), platform=platform))


def _copy_to_new_tree(output: Output, copy: Copy) -> Output:
    """Return some files of a tree as a separate tree."""
    copy = msgspec.structs.replace(copy, timestamp=NONE)
    action = FileAction(input=NONE, secondary_input=0, copy=copy)
    return Output(StepDraft(operation=File(actions=(action,)), sources=(output,)))


def _json_list(texts: Sequence[str]) -> str:
    """Return a JSON list with Go's escapes for HTML. A byte that is not UTF-8 is the escape of its surrogate."""
    if not texts:
        return ""
    encoded = json.dumps(list(texts), ensure_ascii=False, separators=(",", ":"))
    encoded = encoded.encode(errors="backslashreplace").decode()
    return encoded.translate({code: f"\\u{code:04x}" for code in map(ord, "<>&\u2028\u2029")})


def _follow_paths(paths: Iterable[str]) -> tuple[str, ...]:
    """Return paths relative to the context; none if all of it is read."""
    relative = sorted({clean(path.lstrip("/")) for path in paths})
    return () if "." in relative else tuple(relative)


def dockerfile_paths(name: str) -> list[str]:
    """Return the path of a Dockerfile, that of its own ignore file, and its other spelling if it has one."""
    folder, _, last = name.rpartition("/")
    paths = [name, f"{name}{IGNORE_FILE}"]
    if last == "Dockerfile":
        paths.append(f"{folder}/dockerfile" if folder else "dockerfile")
    return paths
