"""ADD and COPY: files from the context, other stages, images and heredocs; for ADD also from URLs and git."""

from collections.abc import Iterator
from urllib.parse import unquote, urlsplit

import msgspec

from engine.formats.dockerfile.git import GitReference, parse_git
from engine.formats.dockerfile.instruction_context import InstructionContext
from engine.formats.dockerfile.steps import Output, StepDraft, named, owner
from engine.formats.dockerfile.syntax import lint
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.formats.dockerfile.syntax.instructions import Transfer
from engine.formats.dockerfile.syntax.lines import Heredoc
from engine.formats.dockerfile.syntax.shell_words import Rules
from engine.formats.llb.graph import ProgressGroup
from engine.formats.llb.operations import NONE, Copy, File, FileAction, MakeFile, Merge, Reference, Source
from engine.lib.gocompat import regexp
from engine.lib.gocompat.slash_paths import clean, join
from engine.lib.gocompat.text import quoted

_RAW = Rules(no_quotes=True)
_SYMBOLIC = regexp.compile(r"[augo]*(?:[-+=][rstwXxugo]*)+(?:,[augo]*(?:[-+=][rstwXxugo]*)+)*")
_DIGEST = regexp.compile(r"[a-z0-9]+(?:[.+_-][a-z0-9]+)*:[a-zA-Z0-9=_-]+")
_DIGEST_LENGTHS = {"sha256": 64, "sha384": 96, "sha512": 128}

_Piece = tuple[Output | None, Copy]


def apply_transfer(context: InstructionContext, instruction: Transfer) -> None:
    state = context.state
    instruction = _expanded(context, instruction)
    tree = _tree(context, instruction)
    common = _common(context, instruction)
    _check_checksum(instruction)
    name = context.name(context.for_display(instruction.code))
    pieces = [
        piece for source in instruction.sources for piece in _pieces(context, instruction, source, common, name, tree)
    ]
    pieces += [_document(heredoc, common) for heredoc in instruction.contents]
    if instruction.is_linked and not instruction.mode:
        state.output = _linked(context, pieces, name, instruction)
    else:
        state.output = Output(_copying(context, pieces, state.output, name))
    history = [instruction.line.keyword.upper()]
    history += ["--parents"] if instruction.has_parents else []
    history += [f"--chown={instruction.owner}"] if instruction.owner else []
    history += [f"--chmod={instruction.mode}"] if instruction.mode else []
    history += [
        *instruction.sources,
        *(f"<<{document.name}" for document in instruction.contents),
        instruction.destination,
    ]
    context.record(f"{' '.join(history)} # buildkit", has_layer=True)
    _remember_paths(context, instruction)


def _expanded(context: InstructionContext, instruction: Transfer) -> Transfer:
    """Replace variables everywhere; in heredocs quotes are kept."""

    def document(heredoc: Heredoc) -> Heredoc:
        if not heredoc.is_expanded:
            return msgspec.structs.replace(heredoc, content=heredoc.text, is_chomped=False)
        clean_text = heredoc.text.encode(errors="surrogateescape").decode(errors="replace")
        return msgspec.structs.replace(heredoc, content=context.expand(clean_text, _RAW), is_chomped=False)

    return msgspec.structs.replace(
        instruction,
        owner=context.expand(instruction.owner),
        mode=context.expand(instruction.mode),
        checksum=context.expand(instruction.checksum),
        sources=tuple(context.expand(source) for source in instruction.sources),
        destination=context.expand(instruction.destination),
        contents=tuple(document(heredoc) for heredoc in instruction.contents),
    )


def _tree(context: InstructionContext, instruction: Transfer) -> Output | None:
    """Return the tree from which files are copied."""
    if not context.command.sources:
        return context.conversion.main_context
    source = context.command.sources[0]
    if not source.is_ready:
        raise DockerfileSyntaxError(
            f"cannot copy from stage {quoted(instruction.stage)}, it needs to be defined before current stage "
            f"{quoted(context.state.display_name)}"
        )
    return source.output


def _remember_paths(context: InstructionContext, instruction: Transfer) -> None:
    """Only these files are requested."""
    paths = context.command.sources[0].paths if context.command.sources else context.state.context_paths
    for source in instruction.sources:
        if not instruction.is_add or not source.startswith(("http://", "https://")):
            paths[join("/", source)] = None


# -- the common part of COPY and ADD -----------------------------------------------------------------------------------


def _common(context: InstructionContext, instruction: Transfer) -> Copy:
    destination = _destination(context.state.directory, instruction.destination)
    mode, symbolic = _mode(instruction.mode)
    return Copy(
        dest=destination,
        owner=owner(instruction.owner),
        mode=mode,
        mode_text=symbolic,
        create_dest=True,
        exclude=instruction.excluded,
        timestamp=NONE,
    )


def _destination(directory: str, path: str) -> str:
    """Return an absolute path; a slash at the end, which marks a folder, is kept."""
    path = "./" if path in ("", ".") else path
    cleaned = join("/", path) if path.startswith("/") else join("/", directory, path)
    if path.endswith("/") and not cleaned.endswith("/"):
        return f"{cleaned}/"
    if path.endswith("/."):
        return f"{cleaned.rstrip('/')}/."
    return cleaned


def _mode(text: str) -> tuple[int, str]:
    """Return (octal mode, symbolic mode)."""
    if not text:
        return NONE, ""
    if regexp.fullmatch("[0-7]{1,20}", text) and int(text, 8) <= 0o7777:
        return int(text, 8), ""
    if text[0].isdecimal():
        raise DockerfileSyntaxError(
            f"invalid chmod parameter: '{text}'. it should be octal string and between 0 and 07777"
        )
    if not _SYMBOLIC.fullmatch(text):
        raise DockerfileSyntaxError("invalid syntax")
    return 0, text


def _check_checksum(instruction: Transfer) -> None:
    if not instruction.checksum:
        return
    if len(instruction.sources) != 1:
        raise DockerfileSyntaxError("checksum can't be specified for multiple sources")
    if not _is_url(instruction.sources[0]) and _as_git(instruction.sources[0]) is None:
        raise DockerfileSyntaxError("checksum requires HTTP(S) or Git sources")


def _is_url(source: str) -> bool:
    return source.startswith(("http://", "https://"))


def _as_git(source: str) -> GitReference | None:
    reference = parse_git(source)
    return None if reference is None or reference.is_path else reference


# -- kinds of sources --------------------------------------------------------------------------------------------------


def _pieces(
    context: InstructionContext, instruction: Transfer, source: str, common: Copy, name: str, tree: Output | None
) -> Iterator[_Piece]:
    git = _as_git(source)
    if git is not None:
        if not instruction.is_add:
            raise DockerfileSyntaxError("source can't be a git ref for COPY")
        yield _repository(instruction, git, common, name)
    elif _is_url(source):
        if not instruction.is_add:
            raise DockerfileSyntaxError("source can't be a URL for COPY")
        yield _download(instruction, source, common, name)
    else:
        _report_ignored(context, instruction, source)
        yield tree, _files(instruction, source, common)


def _repository(instruction: Transfer, git: GitReference, common: Copy, name: str) -> _Piece:
    if None not in (instruction.keep_git, git.keep_git) and instruction.keep_git != git.keep_git:
        raise DockerfileSyntaxError("inconsistent keep-git-dir configuration")
    if instruction.checksum and git.checksum and instruction.checksum != git.checksum:
        raise DockerfileSyntaxError(f"checksum mismatch {quoted(instruction.checksum)} != {quoted(git.checksum)}")
    source = git.source(keep_git=bool(instruction.keep_git), checksum=instruction.checksum)
    return Output(StepDraft(operation=source, metadata=named(name))), msgspec.structs.replace(common, src="/")


def _download(instruction: Transfer, source: str, common: Copy, name: str) -> _Piece:
    try:
        last = clean(unquote(urlsplit(source).path)).rpartition("/")[2]
    except ValueError:
        last = ""
    last = last if last not in ("", ".") else "__unnamed__"
    attributes = {"http.filename": last}
    if instruction.checksum:
        _check_digest(instruction.checksum)
        attributes["http.checksum"] = instruction.checksum
    fetched = StepDraft(operation=Source(identifier=source, attributes=attributes), metadata=named(name))
    copy = msgspec.structs.replace(common, src=join("/", last), unpack=instruction.unpack or False)
    return Output(fetched), copy


def _check_digest(text: str) -> None:
    algorithm, _, digits = text.partition(":")
    if not _DIGEST.fullmatch(text):
        raise DockerfileSyntaxError("invalid checksum digest format")
    if algorithm not in _DIGEST_LENGTHS:
        raise DockerfileSyntaxError("unsupported digest algorithm")
    if len(digits) != _DIGEST_LENGTHS[algorithm]:
        raise DockerfileSyntaxError("invalid checksum digest length")
    if not regexp.fullmatch("[0-9a-f]+", digits):
        raise DockerfileSyntaxError("invalid checksum digest format")


def _files(instruction: Transfer, source: str, common: Copy) -> Copy:
    """Copy paths in a tree, with wildcards. `--parents` keeps the folders after `/./`, or all."""
    include: tuple[str, ...] = ()
    required: tuple[str, ...] = ()
    if instruction.has_parents:
        pivot, separator, pattern = source.partition("/./")
        if not separator:
            pivot = "/"
            pattern = source
        pattern = pattern if pattern.startswith("/") else join("/", pattern)
        include = (pattern.removeprefix("/"),)
        if not _has_wildcards(pivot) and not _has_wildcards(pattern):
            path = join(pivot, pattern)
            required = (path if path.startswith("/") else join("/", path),)
        source = pivot
    return msgspec.structs.replace(
        common,
        src=join("/", source),
        follow_symlink=True,
        dir_contents=True,
        include=include,
        required=required,
        unpack=instruction.is_add if instruction.unpack is None else instruction.unpack,
        wildcard=True,
        empty_wildcard=True,
    )


def _has_wildcards(path: str) -> bool:
    return regexp.match(r"(?s)(?:\\.|[^\\*?\[])*[*?\[]", path) is not None


def _document(heredoc: Heredoc, common: Copy) -> _Piece:
    """Return a heredoc as a file in a separate tree."""
    path = join("/", heredoc.name)
    data = heredoc.content.encode(errors="surrogateescape")
    mkfile = MakeFile(path=path, mode=0o644, data=data, timestamp=NONE)
    action = FileAction(input=NONE, secondary_input=NONE, mkfile=mkfile)
    step = StepDraft(operation=File(actions=(action,)), metadata=named("[internal] preparing inline document"))
    return Output(step), msgspec.structs.replace(common, src=path)


def _report_ignored(context: InstructionContext, instruction: Transfer, source: str) -> None:
    """Report a file that .dockerignore excludes, because it will be missing.

    Nothing is reported if .dockerignore has exceptions.
    """
    matcher = context.ignored
    if context.command.sources or matcher.has_exceptions or not matcher.patterns:
        return
    path = clean(source)
    if not matcher.is_known_to_cover(path):
        return
    if path not in (".", "/") or any(pattern.text in ("*", "**", "**/*") for pattern in matcher.patterns):
        verb = "Add" if instruction.is_add else "Copy"
        context.linter.report(lint.COPY_IGNORED_FILE, context.ranges, verb, quoted(path))


# -- the step ----------------------------------------------------------------------------------------------------------


def _copying(context: InstructionContext, pieces: list[_Piece], base: Output | None, name: str) -> StepDraft:
    """Return one step that makes all copies, each based on the result of the previous one."""
    sources: list[Output | None] = [base]
    actions: list[FileAction] = []
    numbers: dict[int, int] = {}
    for tree, _ in pieces:
        if tree is not None and id(tree) not in numbers:
            numbers[id(tree)] = len(sources)
            sources.append(tree)
    for number, (tree, copy) in enumerate(pieces):
        before = len(sources) + number - 1 if number else 0
        is_last = number == len(pieces) - 1
        index = NONE if tree is None else numbers[id(tree)]
        actions.append(FileAction(input=before, secondary_input=index, output=0 if is_last else NONE, copy=copy))
    metadata = msgspec.structs.replace(context.conversion.described(name, ""), ignore_cache=context.state.is_uncached)
    return StepDraft(
        operation=File(actions=tuple(actions)), sources=tuple(sources), metadata=metadata, ranges=context.ranges
    )


def _linked(context: InstructionContext, pieces: list[_Piece], name: str, instruction: Transfer) -> Output:
    """`--link`: a separate tree on top of the stage's, which stays valid if the layers below change."""
    state = context.state
    group = f"{state.display_name}:{state.index}:{instruction.ranges[0].start.line}"
    copied = _copying(context, pieces, None, name)
    grouped = msgspec.structs.replace(copied.metadata, progress_group=ProgressGroup(id=group, name=name, weak=True))
    copied = msgspec.structs.replace(copied, metadata=grouped)
    if state.output is None:
        return Output(copied)
    state.index -= 1
    link_name = context.name(f"LINK {context.for_display(instruction.code)}")
    metadata = msgspec.structs.replace(
        context.conversion.described(link_name, ""),
        ignore_cache=state.is_uncached,
        progress_group=ProgressGroup(id=group, name=name),
    )
    merge = Merge(inputs=(Reference(input=0), Reference(input=1)))
    return Output(
        StepDraft(operation=merge, sources=(state.output, Output(copied)), metadata=metadata, ranges=context.ranges)
    )
