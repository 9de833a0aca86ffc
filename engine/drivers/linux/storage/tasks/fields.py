"""The fields that worker tasks take, and the results that they return. Both travel as JSON.

The engine passes a `Bind` or an `Overlay` as a `Tree`, and an `OpenFile` as an `Fd`. The task gets a path in its own
root, and a number.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple, NotRequired, TypedDict

from engine.drivers.linux.supervisor.confinement.plans import IdMaps


class RootFields[Tree, Fd](TypedDict):
    """A container's tree, for `container_root.enter`.

    Attributes:
        process: A descriptor of /proc/PID if the container runs, otherwise None.
        with_mounts: Whether the mounts of a running container belong to the tree.
        root: The root of a stopped container.
        mounts: The container's mounts, each as (tree, destination, writable).
        id_mapped: The destinations of its `idmap` binds.
        path: What the task reads or writes.
        working_directory: Created if it is missing, or "".
        readonly: Whether the container's root is read-only.
        writable: Whether the task changes the tree.
    """

    process: Fd | None
    with_mounts: bool
    root: Tree
    mounts: list[tuple[Tree, str, bool]]
    id_mapped: list[str]
    path: str
    working_directory: str
    readonly: bool
    writable: bool


class FilesFields[Tree, Fd](RootFields[Tree, Fd]):
    """The fields of `stat`, `archive` and `export`. `container` is its name for error messages."""

    container: str
    withheld: Sequence[str]
    drops_privileges: bool


class ExtractFields[Tree, Fd](FilesFields[Tree, Fd]):
    """An archive to unpack in a container.

    Attributes:
        keep_directories: Refuse to replace a directory by a file, and the reverse.
        copy_uid_gid: Let `user` own the files.
        kept_bytes: Return the files outside mounts, up to this size, of which each entry takes `entry_bytes`; or 0.
    """

    keep_directories: bool
    copy_uid_gid: bool
    user: str
    kept_bytes: int
    entry_bytes: int


class DiffFields[Tree](TypedDict):
    """A container's files, to compare with its image.

    Attributes:
        upper: What the container wrote.
        lowers: The image's layers, topmost first.
        is_full_tree: `upper` is a complete tree (vfs) instead of an overlay's layer.
    """

    upper: Tree
    lowers: list[Tree]
    is_full_tree: NotRequired[bool]


class DiffArchiveFields[Tree](DiffFields[Tree]):
    """A diff to write into the empty file `destination`. File times later than `latest_s` are replaced by it."""

    destination: Tree
    latest_s: NotRequired[int | None]


class WrittenFile(TypedDict):
    """A file that was received. `magic` is its first bytes in hex, and `tar` whether it is an uncompressed tar."""

    digest: str
    size: int
    magic: str
    tar: bool


class ArchiveMember(WrittenFile):
    """A regular file of an archive, and the number that its file is named by."""

    name: str
    number: int


class ArchiveLink(TypedDict):
    """A hard or symbolic link of an archive."""

    name: str
    link: str
    hard: bool


class NameOrId(TypedDict):
    """A user or a group, given in one of two ways."""

    by_name: NamedOwner | None
    by_id: int | None


class NamedOwner(TypedDict):
    """A name to look up in the tree `input`: an index into the sources, or -1 for the target."""

    name: str
    input: int


class Owner(TypedDict):
    """The value of `--chown`."""

    user: NameOrId | None
    group: NameOrId | None


class Action(TypedDict, total=False):
    """A file action of a build step, with the fields of its `kind` (engine/formats/llb/operations.py).

    `source` is an index into the sources, or -1.
    """

    kind: str
    source: int
    path: str
    src: str
    dest: str
    old_path: str
    new_path: str
    data: str
    mode: int
    mode_text: str
    timestamp: int
    owner: Owner | None
    include: list[str]
    required: list[str]
    exclude: list[str]
    follow_symlink: bool
    dir_contents: bool
    unpack: bool
    create_dest: bool
    wildcard: bool
    empty_wildcard: bool
    always_replace: bool
    parents: bool
    allow_missing: bool


class EditFields[Tree](TypedDict):
    """File actions for the tree `target`. `upper` is its upper directory, if it is an overlay."""

    target: Tree
    upper: Tree | None
    sources: list[Tree]
    actions: list[Action]


class TreeFields[Tree](TypedDict):
    """A tree to read."""

    tree: Tree


class DirectoryFields[Tree](TypedDict):
    """A directory to work in."""

    directory: Tree


class SelectionFields(TypedDict):
    """The files that a copy reads: a `Selection` of engine/formats/llb/keys.py."""

    path: str
    follow_symlink: bool
    wildcard: bool
    include: list[str]
    exclude: list[str]


class DigestFields[Tree](TreeFields[Tree]):
    """With `use_cached_digests`, the digests that were stored with the files are trusted."""

    use_cached_digests: bool
    selections: list[SelectionFields]


class ReadFields[Tree](TreeFields[Tree]):
    """A `length` of 0 reads each file to its end."""

    paths: list[str]
    offset: int
    length: int


class ReceiveTreeFields[Tree](DirectoryFields[Tree]):
    """`directory` is empty. The contents of the paths in `preload` are returned."""

    preload: Sequence[str]


class ReceiveFilesFields[Tree](ReceiveTreeFields[Tree]):
    """A transfer of a build context.

    Attributes:
        listing: An empty file for the client's list of files.
        previous: The directory of the last transfer, or "".
        previous_listing: The listing of that transfer; empty if an equal list does not prove that the files are equal.
        previous_is_current: That transfer was for the same command, so times in whole seconds are trusted.
    """

    listing: Tree
    previous: Tree | Literal[""]
    previous_listing: Tree | Literal[""]
    previous_is_current: bool


class Transfer(TypedDict):
    """The result of `receive_files`.

    Attributes:
        size: The number of bytes transferred.
        total: The size of all files in bytes, with the unchanged ones. Absent if the listing is the previous one.
        unchanged: Everything is as in the previous transfer. The directory is then incomplete.
        changed: The number of files that differ.
        names: The paths of the first few of them.
        contents: The preloaded files, as from `read_small_files`. Absent if unchanged.
    """

    size: int
    total: NotRequired[int]
    unchanged: bool
    changed: int
    names: list[str]
    contents: NotRequired[dict[str, str | None]]


class ListEntriesFields[Tree](TreeFields[Tree]):
    """With `inside`, list the entries of `path` that match `pattern` ("" for all) instead of `path` itself."""

    path: str
    inside: bool
    pattern: str


class ResolveFields[Tree](TreeFields[Tree]):
    """`path` is in the tree, and need not exist."""

    path: str


class AttestFields[Tree](TreeFields[Tree], DirectoryFields[Tree]):
    """Each statement is the text before and the text after its subjects, in base64. `directory` is empty."""

    statements: list[tuple[str, str]]


class CommonFileFields[Tree](TypedDict):
    """The two trees to compare."""

    trees: tuple[Tree, Tree]


class FindOpaqueFields[Tree](TypedDict):
    """The layer directories to search."""

    layers: list[Tree]


class SubtractFields[Tree](DirectoryFields[Tree]):
    """The changes from the layers `lower` to the tree `upper` are written into the empty `directory`."""

    lower: list[Tree]
    upper: Tree


class StubFields[Tree](TypedDict):
    """The mount points to remove from what a step wrote.

    Attributes:
        upper: What the step wrote.
        below: The tree before the step.
        paths: The mount points, as the step saw them.
        with_parents: Also remove the parents of the mount points, on the same condition.
    """

    upper: Tree
    below: Tree
    paths: Sequence[str]
    with_parents: bool


class CheckoutFields[Tree, Fd](DirectoryFields[Tree]):
    """A `Repository` and a `Checkout` of drivers/interfaces/repositories.py.

    Attributes:
        url: The repository's URL, without credentials.
        agent: The descriptor of an ssh agent's socket.
        known_hosts: The descriptor of a file with the keys of ssh servers.
        environment: Variables for git.
        is_restricted: The variables name a proxy that enforces an egress list, so git may use only HTTP and HTTPS.
    """

    url: str
    authorization: str
    agent: Fd | None
    known_hosts: Fd | None
    environment: dict[str, str]
    is_restricted: bool
    reference: str
    pinned_reference: str
    checksum: str
    keep_git: bool
    submodules: bool
    commit_times: bool


class CommitInfo(TypedDict):
    """A `Commit` of drivers/interfaces/repositories.py."""

    id: str
    time_s: int
    text: str
    reference: str
    tag_id: str
    tag_text: str


class UnpackFields[Tree](DirectoryFields[Tree]):
    """A layer to unpack into the empty `directory`.

    Attributes:
        hashed: Whether to compute the DiffID.
        expects: The DiffID that it must have; "" for any.
        below: Apply the layer to a copy of this tree, or to an empty one for "". With None it becomes an overlay's
        layer.
        implied: An empty file for the directories that have no entry in the archive: one path in hex per line.
    """

    hashed: bool
    expects: str
    below: Tree | Literal[""] | None
    implied: NotRequired[Tree]


class HashFields(TypedDict):
    """The digest of the blob on stdin, for error messages."""

    blob: str


class UnpackedLayer(TypedDict):
    """The bytes of a layer's files, its number of entries, and its DiffID if that was computed (otherwise "")."""

    size: int
    entries: int
    diff_id: str


class InheritFields[Tree](DirectoryFields[Tree]):
    """`directory` and `implied` are as `unpack_layer` has left them. `lowers` are topmost first."""

    implied: Tree
    lowers: list[Tree]


class OutputFields[Tree](TypedDict):
    """An empty file to write."""

    file: Tree


class CompressFields[Tree](OutputFields[Tree]):
    """`codec` is `gzip`, `zstd` or `uncompressed`. A `level` of None selects a fast one."""

    codec: str
    level: int | None


class ReceivedArchive(TypedDict):
    """An `ArchiveMember` or an `ArchiveLink` for each regular file and link of an image archive, in its order."""

    members: Sequence[Mapping[str, Any]]


class DiffArchivesFields[Tree](TypedDict):
    """Several diffs, which one worker writes in turn."""

    layers: list[DiffArchiveFields[Tree]]


class DiffArchive(TypedDict):
    """A layer that was written.

    Attributes:
        size: The size of the archive in bytes.
        content: The total size of its files in bytes.
        exact: Whether unpacking it gives the same tree.
    """

    digest: str
    size: int
    content: int
    exact: bool


class FileStat(TypedDict):
    """A `PathStat` of drivers/interfaces/storage.py."""

    name: str
    size: int
    mode: int
    mtime: str
    link_target: str


class UserFields[Tree](TypedDict):
    """A `user[:group]` and additional groups, to resolve in the container's tree `root`."""

    root: Tree
    user: str
    groups: Sequence[str]


class RunningUserFields[Fd](UserFields[str]):
    """The same for a running container, with those `RootFields` that are needed to enter it."""

    process: Fd
    with_mounts: bool
    writable: bool


class User(NamedTuple):
    """The identity of a process."""

    uid: int
    gid: int
    additional_gids: tuple[int, ...]
    home: str


class FileOwner(NamedTuple):
    """The owner and group of a file."""

    uid: int
    gid: int


class CopyRootFields[Tree](TypedDict):
    """Complete trees to copy into the empty `target`. The first one takes precedence."""

    lowers: list[Tree]
    target: Tree


class ImportTreeFields[Tree](TypedDict):
    """A tree to copy over the existing `target`."""

    source: Tree
    target: Tree


class CompleteLayerFields[Tree](ImportTreeFields[Tree]):
    """A read-write layer, its copy, and the merged layers below it."""

    image: Tree


class FolderFields[Tree](TypedDict):
    """What the snapshot of a folder needs besides its source and its target.

    Attributes:
        path: The folder's path on the host, for messages.
        identity: What `libc.identity_of` must return for it, possibly followed by ` on ` and its file system.
        file: A single file, mounted in the source, which is otherwise empty. Its identity is not checked.
        limit_bytes: The disk space that its files may take; None for any amount.
        left_out: The paths in the folder that are not copied, such as `/media`.
        has_mount_points: The copy gets an empty directory or file for each of these.
    """

    path: str
    identity: str
    file: Tree | None
    limit_bytes: int | None
    left_out: list[str]
    has_mount_points: bool


class SharingFields[Tree](TypedDict):
    """What a snapshot needs to share unchanged files with the previous and the next one.

    Attributes:
        versions: An empty file, which gets the list of unchanged files for the next snapshot.
        previous: The previous snapshot, on the target's mount, and its list.
    """

    versions: Tree
    previous: tuple[Tree, Tree] | None


class DirectWriters(TypedDict):
    """The inode numbers of the files that were open for writing with O_DIRECT, and when their listing began."""

    listed_at_ns: int
    inodes: list[int]


class CopyVolumesFields[Tree](TypedDict):
    """Copies of volumes, folders or snapshots.

    Attributes:
        trees: The trees to copy, each as (the source, an empty directory, more for a folder, more for sharing).
        live: Present if containers may be changing the sources.
        room_bytes: The disk space that the copies may take.
        has_reflinks: Copies within the targets' file system take no space.
        boot_id: The present boot. The times of files prove nothing across a power cut.
        superblock_ids: See the function of this name. A single disk can lose its power too.
    """

    trees: list[tuple[Tree, Tree, FolderFields[Tree] | None, SharingFields[Tree] | None]]
    live: DirectWriters | None
    room_bytes: int
    has_reflinks: bool
    boot_id: str
    superblock_ids: dict[str, int]


class RevertFields[Tree](TypedDict):
    """A snapshot with its list of versions, if any, and the present tree. `FolderFields` describes the others.

    With `is_file`, the present tree is a single file, and the snapshot is a directory with that file.
    """

    snapshot: Tree
    versions: Tree
    present: Tree
    identity: str
    is_file: bool
    left_out: list[str]
    boot_id: str
    superblock_ids: dict[str, int]


class ArchiveVolumesFields[Tree](TypedDict):
    """Directories, by their names in the archive."""

    trees: dict[str, Tree]


class UnpackVolumeFields[Tree](TypedDict):
    """An archive of snapshots.

    Attributes:
        trees: As for `SnapshotFiles.unpack`, with an empty directory for each snapshot.
        folders: The trees that are for folders of the host.
        reserve_bytes: The disk space that must stay free.
    """

    trees: dict[str, Tree | None]
    folders: list[str]
    reserve_bytes: int


class UnpackedTrees(NamedTuple):
    sizes: dict[str, int]
    demoted: list[str]


class FillFields[Tree](TypedDict):
    """Copy-ups from an image into volumes.

    Attributes:
        fills: The copy-ups, each as (the volume's directory, the name of the staging directory, the image's path).
        id_map: The id map of the volumes' containers. A volume's files have the host's owners, unlike an image's.
    """

    image: Tree
    fills: list[tuple[Tree, str, str]]
    id_map: IdMaps | None


class DiscardFillFields[Tree](TypedDict):
    """The directory that was being filled, which may be missing, and the name of the staging directory in it."""

    volume: Tree
    staging: str


class MeasureFields[Tree](TypedDict):
    """A path stands for all files of a tree, and a diff for the changed ones.

    With `allocated`, the files under a path count with the blocks that they take, not with their lengths.
    `left_out` has, for each tree, the paths in it that do not count.
    """

    trees: list[Tree | DiffFields[Tree]]
    left_out: list[list[str]]
    allocated: bool


class ProbeFields[Tree](TypedDict):
    """An overlay that has the lower file `hidden`, and its upper directory."""

    merged: Tree
    upper: Tree


class TrashFields[Tree](TypedDict):
    """The directory whose entries are deleted."""

    trash: Tree


class Removal(TypedDict):
    """The number of a directory's entries that were deleted, and of those that the kernel did not permit to delete."""

    removed: int
    refused: int
