"""The storage tasks, each with its types and its policy, and the limits on how many of them run at once.

The tasks are in `tasks/` and run in the sandbox (engine/drivers/linux/sandbox).
"""

import contextlib
import os
from collections.abc import AsyncIterator, Callable
from types import NoneType
from typing import cast

import trio
from msgspec.structs import replace

from engine.aggregates.values.container.recipe import CopiedFile
from engine.drivers.linux.sandbox.launcher import Call, Launcher, OnProgress, Task, Worker
from engine.drivers.linux.sandbox.policy import FILE_CALLS, TREE_CALLS, Capability, Policy
from engine.drivers.linux.sandbox.protocol import SCRATCH
from engine.drivers.linux.sandbox.trees import Bind, Mounted, OpenFile
from engine.drivers.linux.storage.paths import DataRootLayout
from engine.drivers.linux.storage.slots import Slots
from engine.drivers.linux.storage.tasks import fields as f
from engine.lib.concurrency.disk_thread import on_disk

WRITE_FILES = Policy(syscalls=FILE_CALLS)
"""Can create only regular files, so the engine may open what it has written."""
READ_TREES = Policy(syscalls=FILE_CALLS, capabilities=Capability.DAC_READ_SEARCH)
READ_LAYERS = replace(READ_TREES, capabilities=READ_TREES.capabilities | Capability.SYS_ADMIN)
"""Can also read the overlay's xattrs. Without them, a diff would miss opaque directories."""
DELETE_TREES = Policy(syscalls=FILE_CALLS | TREE_CALLS, capabilities=Capability.DAC_OVERRIDE | Capability.FOWNER)
SWEEP_TREES = replace(DELETE_TREES, syscalls=DELETE_TREES.syscalls | {"flock"})
WRITE_TREES = replace(
    DELETE_TREES,
    capabilities=DELETE_TREES.capabilities
    | Capability.CHOWN
    | Capability.FSETID
    | Capability.MKNOD
    | Capability.SETFCAP,
)
WRITE_LAYERS = replace(WRITE_TREES, capabilities=WRITE_TREES.capabilities | Capability.SYS_ADMIN)
_REVERT_TREES = replace(WRITE_LAYERS, syscalls=WRITE_LAYERS.syscalls | {"removexattr"})
_REHEARSE_TREES = replace(WRITE_TREES, syscalls=WRITE_TREES.syscalls | {"removexattr"})
_EDIT_TREES = replace(WRITE_TREES, may_fork=True)
_DELETE_IN_LAYERS = replace(DELETE_TREES, capabilities=DELETE_TREES.capabilities | Capability.SYS_ADMIN)

_PACKAGE = "engine.drivers.linux.storage.tasks"
ENTER_CONTAINER = f"{_PACKAGE}.container_root:enter"
_SPILLING = ("sqlite3",)
"""A task whose tables may spill to disk also gets a directory for them."""
_CODECS = ("bz2", "compression.zstd", "isal.igzip", "lzma")
_PATTERNS = ("engine.formats.llb.ignore",)


def _task[**P, T](
    function: str, fields: Callable[P, object], result: type[T], policy: Policy, *imports: str, enter: str = ""
) -> Task[P, T]:
    return Task(f"{_PACKAGE}.{function}", fields, result, policy, imports, enter)


UNPACK_LAYER = _task(
    "unpacking:unpack_layer", f.UnpackFields[Mounted], f.UnpackedLayer, WRITE_LAYERS, *_SPILLING, *_CODECS
)
HASH_LAYER = _task("unpacking:hash_layer", f.HashFields, f.UnpackedLayer, WRITE_FILES, *_CODECS)
INHERIT_DIRECTORIES = _task("unpacking:inherit_directories", f.InheritFields[Mounted], NoneType, WRITE_TREES)
RECEIVE_ARCHIVE = _task(
    "receiving:receive_archive", f.DirectoryFields[Mounted], f.ReceivedArchive, WRITE_FILES, *_CODECS
)
RECEIVE_LAYER = _task("receiving:receive_layer", f.OutputFields[Mounted], f.WrittenFile, WRITE_FILES, *_CODECS)
COMPRESS_LAYER = _task("receiving:compress_layer", f.CompressFields[Mounted], f.WrittenFile, WRITE_FILES, *_CODECS)
LIST_CHANGES = _task("diffing:changes", f.DiffFields[Mounted], list[str], READ_LAYERS, *_SPILLING)
DIFF_ARCHIVE = _task("diffing:diff_archive", f.DiffArchiveFields[Mounted], f.DiffArchive, READ_LAYERS, *_SPILLING)
DIFF_ARCHIVES = _task(
    "diffing:diff_archives", f.DiffArchivesFields[Mounted], list[f.DiffArchive], READ_LAYERS, *_SPILLING
)
EDIT_TREE = _task("building:edit_tree", f.EditFields[Mounted], NoneType, _EDIT_TREES, *_SPILLING, *_CODECS, *_PATTERNS)
DIGEST_TREE = _task("building:digest_tree", f.DigestFields[Mounted], list[str], READ_LAYERS, *_SPILLING, *_PATTERNS)
READ_TREE = _task("building:read_tree", f.ReadFields[Mounted], list[str | None], READ_TREES)
RECEIVE_TREE = _task(
    "building:receive_tree", f.ReceiveTreeFields[Mounted], dict[str, str | None], WRITE_TREES, *_SPILLING, *_CODECS
)
ARCHIVE_TREE = _task("building:archive_tree", f.TreeFields[Mounted], NoneType, READ_TREES, *_SPILLING)
REMOVE_STUBS = _task("stubs:remove_stubs", f.StubFields[Mounted], NoneType, _DELETE_IN_LAYERS)
RECEIVE_FILES = _task(
    "synchronizing:receive_files", f.ReceiveFilesFields[Mounted], f.Transfer, WRITE_LAYERS, *_SPILLING
)
SEND_FILES = _task("synchronizing:send_files", f.TreeFields[Mounted], NoneType, READ_TREES, *_SPILLING)
LIST_ENTRIES = _task("inspecting:list_entries", f.ListEntriesFields[Mounted], list[str], READ_TREES, *_SPILLING)
RESOLVE_PATH = _task("inspecting:resolve_path", f.ResolveFields[Mounted], str, READ_TREES, *_SPILLING)
ATTEST_TREE = _task("inspecting:attest_tree", f.AttestFields[Mounted], NoneType, READ_TREES, *_SPILLING)
COMMON_FILE = _task("inspecting:common_file", f.CommonFileFields[Mounted], str, READ_TREES, *_SPILLING)
FIND_OPAQUE = _task("inspecting:find_opaque", f.FindOpaqueFields[Mounted], list[bool], READ_LAYERS, *_SPILLING)
NEWEST_IN_ARCHIVE = _task("inspecting:newest_in_archive", f.DirectoryFields[Mounted], int, READ_TREES, *_CODECS)
SUBTRACT_TREE = _task("inspecting:subtract_tree", f.SubtractFields[Mounted], NoneType, WRITE_LAYERS, *_SPILLING)
STAT_PATH = _task(
    "container_files:stat", f.FilesFields[Mounted, OpenFile], f.FileStat, READ_TREES, enter=ENTER_CONTAINER
)
ARCHIVE_PATH = _task(
    "container_files:archive", f.FilesFields[Mounted, OpenFile], NoneType, READ_TREES, enter=ENTER_CONTAINER
)
EXPORT_ROOT = _task(
    "container_files:export", f.FilesFields[Mounted, OpenFile], NoneType, READ_TREES, enter=ENTER_CONTAINER
)
EXTRACT_ARCHIVE = _task(
    "container_files:extract",
    f.ExtractFields[Mounted, OpenFile],
    cast("type[list[CopiedFile] | None]", list[CopiedFile] | None),
    WRITE_TREES,
    *_CODECS,
    enter=ENTER_CONTAINER,
)
FILL_VOLUMES = _task("filling:fill", f.FillFields[Mounted], NoneType, WRITE_TREES)
DISCARD_FILL = _task("filling:discard_fill", f.DiscardFillFields[Mounted], NoneType, DELETE_TREES)
COPY_ROOT = _task("copying_root:copy_root", f.CopyRootFields[Mounted], NoneType, WRITE_TREES)
IMPORT_TREE = _task("copying_root:import_tree", f.ImportTreeFields[Mounted], NoneType, _REVERT_TREES)
COMPLETE_LAYER = _task("copying_root:complete_layer", f.CompleteLayerFields[Mounted], NoneType, _REVERT_TREES)
COPY_VOLUMES = _task("snapshotting:copy_volumes", f.CopyVolumesFields[Mounted], list[int], WRITE_LAYERS, *_SPILLING)
RESTORE_FOLDER = _task("snapshotting:restore_folder", f.RevertFields[Mounted], NoneType, _REVERT_TREES, *_SPILLING)
REHEARSE_RESTORE = _task(
    "snapshotting:rehearse_restore", f.RevertFields[Mounted], NoneType, _REHEARSE_TREES, *_SPILLING
)
FIND_UNKNOWN_OWNER = _task("snapshotting:find_unknown_owner", f.TreeFields[Mounted], str, READ_LAYERS, *_SPILLING)
COMPARE_SNAPSHOT = _task("snapshotting:list_changes", f.RevertFields[Mounted], NoneType, READ_LAYERS, *_SPILLING)
ARCHIVE_VOLUME = _task(
    "snapshotting:archive_volumes", f.ArchiveVolumesFields[Mounted], NoneType, READ_LAYERS, *_SPILLING
)
UNPACK_VOLUME = _task(
    "snapshotting:unpack_volumes", f.UnpackVolumeFields[Mounted], f.UnpackedTrees, WRITE_LAYERS, *_SPILLING, *_CODECS
)
PROBE_OVERLAY = _task("probing:probe_overlay", f.ProbeFields[Mounted], NoneType, WRITE_LAYERS)
EMPTY_TRASH = _task("sweeping:empty_trash", f.TrashFields[Mounted], f.Removal, SWEEP_TREES)
EMPTY_DIRECTORY = _task("sweeping:empty_directory", f.DirectoryFields[Mounted], f.Removal, SWEEP_TREES)
MEASURE_TREES = _task("measuring:measure", f.MeasureFields[Mounted], list[int], READ_TREES, *_SPILLING)


class Workers:
    """Runs storage tasks.

    Args:
        parallel: The size of `limiter`, which callers take for heavy tasks.
        layout: Where tasks get a directory for temporary files (spilling.py). Without it, they use only memory.
    """

    def __init__(self, parallel: int = 2, layout: DataRootLayout | None = None) -> None:
        self.launcher = Launcher()
        self.limiter = Slots(parallel)
        self.walking = trio.CapacityLimiter(1)
        """Limits measurements of trees, because other tasks need the disk too."""
        self._layout = layout
        self._running = 0

    @property
    def is_busy(self) -> bool:
        """Whether any task is running."""
        return self._running > 0

    async def run[T](self, call: Call[T], *, stdin: int | None = None, on_progress: OnProgress | None = None) -> T:
        """Run one task and return its result. Raises DriverError."""
        async with self.start(call, stdin=stdin) as worker:
            return await worker.outcome(on_progress)

    @contextlib.asynccontextmanager
    async def start[T](
        self, call: Call[T], *, stdin: int | None = None, stdout: int | None = None, container_id: str = ""
    ) -> AsyncIterator[Worker[T]]:
        """Start one task, like `Launcher.start`."""
        self._running += 1
        try:
            async with self._scratch(call.task) as trees:
                async with self.launcher.start(
                    call, trees=trees, stdin=stdin, stdout=stdout, container_id=container_id
                ) as worker:
                    yield worker
        finally:
            self._running -= 1

    @contextlib.asynccontextmanager
    async def _scratch[T](self, task: Task[..., T]) -> AsyncIterator[list[Bind]]:
        """Yield the directory for a task's temporary files; none if it needs none, or if the disk is full."""
        needs_scratch = set(_SPILLING) <= set(task.imports)
        directory = ""
        if self._layout is not None and needs_scratch:
            with contextlib.suppress(OSError):
                path = self._layout.new_temporary("scratch")
                await on_disk(os.mkdir, path, 0o700)
                directory = path
        try:
            yield [Bind(directory, writable=True, target=SCRATCH)] if directory else []
        finally:
            if directory and self._layout is not None:
                try:
                    await on_disk(os.rmdir, directory)
                except OSError:
                    await on_disk(self._layout.discard, directory)


def new_output_file(path: str) -> Bind:
    """Create an empty file for a task to write. Raises OSError."""
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o644))
    return Bind(path, writable=True)
