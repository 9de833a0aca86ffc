"""The key of a step: a digest of the operation and of what the step reads from its inputs.

A step may give another result each time it runs, as `apt-get install` does. So one key can have several results, and
the key of a later step names the one on which that step is made:

    key      = SHA-256(operation without fields that do not affect the result, for each input its digest)
    digest   = of the files that are read (`Reading.selections`), else the identity of the whole result
    identity = key, output and run of the step that created it

If a step runs again and creates the same files, steps that copy them therefore use the cache. Owns which files an
operation reads, and which of its fields count. Does not know how digests of files are computed, and where results are.
"""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NewType

import msgspec
from msgspec.structs import replace

from engine.formats.llb.graph import Vertex, encode_op
from engine.formats.llb.operations import (
    NONE,
    CacheOptions,
    Copy,
    Exec,
    File,
    FileAction,
    HostAddress,
    Mount,
    MountType,
    Op,
    Operation,
    Owner,
    Platform,
    Source,
)

Key = NewType("Key", str)
"""`sha256:` and 64 hexadecimal digits."""

COMMAND = "its command"
_VARIABLES_MAX = 100
_CONTENT_CACHE_OFF = 2
_FETCH_ONLY_ATTRIBUTES = frozenset(
    {"git.authheadersecret", "git.authtokensecret", "git.fullurl", "git.knownsshhosts", "git.mountsshsock"}
    | {"http.authheadersecret", "http.checksum", "image.resolvemode", "image.recordtype", "oci.session", "oci.store"}
    | {"image.checksum"}
)
"""Attributes of a source that affect only how it is fetched, not its contents."""


class Selection(msgspec.Struct, frozen=True, kw_only=True, order=True):
    """Files of an input: a path, with Copy's options for it."""

    path: str
    wildcard: bool = False
    follow_symlink: bool = False
    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()


_Marks = Mapping[int, Mapping[Selection, str]]


class Reading(msgspec.Struct, frozen=True, kw_only=True):
    """What a step reads of an input; without selections it is the whole result, identified by its identity."""

    selections: tuple[Selection, ...] = ()


class Recipe(msgspec.Struct, frozen=True, kw_only=True):
    """A digest of a step's operation, and what it reads of each input of its vertex."""

    operation: str
    readings: tuple[Reading, ...]


class Ingredients(msgspec.Struct, frozen=True, kw_only=True):
    """A recipe with the digests of what was read, in order.

    The log contains it, so that two of them can be compared.
    """

    operation: str
    inputs: tuple[str, ...] = ()

    @property
    def key(self) -> Key:
        return Key(_digest(self.operation, *self.inputs))


def identity(key: Key, output: int, run: str = "") -> str:
    """Return the name of a result. `run` identifies the execution that made it; "" if the key has only one result."""
    return _digest(key, str(output), run)


def source_ingredients(vertex: Vertex, pinned: str) -> Ingredients:
    """Return the ingredients of a source.

    `pinned` is its current content: the manifest's digest, a commit, or the digest of the files.
    """
    source = vertex.operation
    assert isinstance(source, Source)
    if source.identifier.startswith("local://"):
        return Ingredients(operation="local", inputs=(pinned,))
    attributes = {name: value for name, value in source.attributes.items() if name not in _FETCH_ONLY_ATTRIBUTES}
    kind = source.identifier.partition("://")[0]
    folder = source.identifier.rpartition("#")[2].partition(":")[2] if kind == "git" else ""
    operation = Source(identifier=f"{kind}:{folder}", attributes=attributes)
    return Ingredients(operation=_encoded(operation, vertex.platform), inputs=(pinned,))


def recipe(vertex: Vertex) -> Recipe:
    """Return the recipe of a vertex that is not a source."""
    operation = vertex.operation
    readings = [Reading()] * len(vertex.inputs)
    selected = selections_by_input(vertex)
    marks = _marks(selected)
    if isinstance(operation, Exec):
        operation = _exec(operation, marks)
    elif isinstance(operation, File):
        operation = File(actions=tuple(_action(action, marks) for action in operation.actions))
    for index, selections in selected.items():
        readings[index] = Reading(selections=selections)
    return Recipe(operation=_encoded(operation, vertex.platform), readings=tuple(readings))


def selections_by_input(vertex: Vertex) -> Mapping[int, tuple[Selection, ...]]:
    """Return the files that a vertex reads, for those inputs of which it reads only files."""
    if isinstance(vertex.operation, Exec):
        return _read_by_mounts(vertex.operation.mounts)
    if isinstance(vertex.operation, File):
        return _read_by_actions(vertex.operation.actions, len(vertex.inputs))
    return {}


def copies_from_whole_inputs(vertex: Vertex) -> Iterator[tuple[int, Selection]]:
    """Yield the input and the source of each copy that `selections_by_input` lacks, because that input is read whole.

    An example is `COPY --from=base` as the first instruction after `FROM base`.
    """
    if isinstance(vertex.operation, File):
        selected = selections_by_input(vertex)
        for action in vertex.operation.actions:
            index = action.secondary_input
            if action.copy is not None and 0 <= index < len(vertex.inputs) and index not in selected:
                yield index, next(_copy_selections(action.copy))


def settings(vertex: Vertex) -> dict[str, str]:
    """Return a checksum for each variable (`$NAME`) and setting of a process, to tell later which one has changed.

    A checksum has 16 bits: too few to confirm a guess of a secret value.
    """
    if not isinstance(vertex.operation, Exec) or vertex.operation.process is None:
        return {}
    process = vertex.operation.process
    variables = (variable.partition("=") for variable in process.env[-_VARIABLES_MAX:])
    values = {f"${name[:100]}": value for name, _, value in variables}
    values |= {"its user": process.user, "its directory": process.cwd, "its platform": str(vertex.platform)}
    values[COMMAND] = str(process.args)
    return {name: _digest(name, value)[-4:] for name, value in values.items()}


def _marks(selected: Mapping[int, tuple[Selection, ...]]) -> _Marks:
    """Return what stands for each selection in the operation.

    Its path does not count, but the key must say which of an input's digests goes to which place.
    """
    return {
        index: {selection: f"{number}/" if len(selections) > 1 else "" for number, selection in enumerate(selections)}
        for index, selections in selected.items()
    }


def _digest(*parts: str) -> str:
    """Compute a digest of a list of strings; different lists never give the same input."""
    return "sha256:" + hashlib.sha256(msgspec.json.encode(parts)).hexdigest()


def _encoded(operation: Operation, platform: Platform | None) -> str:
    fields: dict[str, Any] = {type(operation).__name__.lower(): operation}
    return "sha256:" + hashlib.sha256(encode_op(Op(**fields, platform=platform))).hexdigest()


# -- a process ---------------------------------------------------------------------------------------------------------


def _read_by_mounts(mounts: Sequence[Mount]) -> Mapping[int, tuple[Selection, ...]]:
    """Return inputs that are only used by mounts without an output, with the visible paths."""
    paths: dict[int, set[str]] = {}
    read_entirely = set()
    for mount in mounts:
        if mount.input == NONE:
            continue
        is_only_read = not mount.has_output and mount.type == MountType.BIND and mount.dest != "/"
        if is_only_read and mount.content_cache != _CONTENT_CACHE_OFF:
            paths.setdefault(mount.input, set()).add(mount.selector or "/")
        else:
            read_entirely.add(mount.input)
    return {
        index: tuple(Selection(path=path, follow_symlink=True) for path in sorted(mounted))
        for index, mounted in paths.items()
        if index not in read_entirely
    }


def _exec(operation: Exec, selected: _Marks) -> Exec:
    """Return the operation without host addresses, proxies, the cgroup, and the folder of a cache mount."""
    process = operation.process
    assert process is not None
    hosts = tuple(HostAddress(host=entry.host) for entry in process.extra_hosts)
    process = replace(process, proxy_env=None, extra_hosts=hosts, cgroup_parent="", remove_mount_stubs=False)
    mounts = []
    for mount in operation.mounts:
        if mount.type == MountType.CACHE:
            mount = replace(mount, cache=CacheOptions())
        if mount.input in selected:
            mount = replace(
                mount, selector=selected[mount.input][Selection(path=mount.selector or "/", follow_symlink=True)]
            )
        mounts.append(mount)
    return replace(operation, process=process, mounts=tuple(mounts))


# -- files -------------------------------------------------------------------------------------------------------------


def _read_by_actions(actions: Sequence[FileAction], inputs: int) -> Mapping[int, tuple[Selection, ...]]:
    """Return the selected files of those inputs that are only copied from, or used to look up owners."""
    selections: dict[int, set[Selection]] = {}
    read_entirely = {action.input for action in actions}
    for action in actions:
        if action.copy is not None and 0 <= action.secondary_input < inputs:
            selections.setdefault(action.secondary_input, set()).update(_copy_selections(action.copy))
        for index, path in _account_files(action):
            selections.setdefault(index, set()).add(Selection(path=path, follow_symlink=True))
    return {index: tuple(sorted(files)) for index, files in selections.items() if index not in read_entirely}


def _copy_selections(copy: Copy) -> Iterator[Selection]:
    yield Selection(
        path=copy.src,
        wildcard=copy.wildcard,
        follow_symlink=copy.follow_symlink,
        include=copy.include,
        exclude=copy.exclude,
    )
    for path in copy.required:
        yield Selection(path=path, follow_symlink=copy.follow_symlink)


def _account_files(action: FileAction) -> Iterator[tuple[int, str]]:
    change = action.copy or action.mkfile or action.mkdir or action.symlink
    owner: Owner | None = change.owner if change else None
    for user, path in ((owner.user, "/etc/passwd"), (owner.group, "/etc/group")) if owner else ():
        if user is not None and user.by_name is not None and user.by_name.input != NONE:
            yield user.by_name.input, path


def _action(action: FileAction, selected: _Marks) -> FileAction:
    """Only a file's name counts, not its path in the source."""
    if action.copy is None or action.secondary_input not in selected:
        return action
    mark = selected[action.secondary_input][next(_copy_selections(action.copy))]
    return replace(action, copy=replace(action.copy, src=mark + action.copy.src.rpartition("/")[2], required=()))
