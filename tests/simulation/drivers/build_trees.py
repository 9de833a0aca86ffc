"""The trees of builds on the simulated machine: snapshots with files by path, without attributes."""

import ast
import fnmatch
import hashlib
import io
import json
import tarfile
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import NoReturn

import trio

from engine.aggregates.values.ids import ChainID, DiffID, Digest
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.layers import chain_id as chain_id_of
from engine.drivers.interfaces.build_trees import CacheMount, NewFile, Peer, Received, SnapshotID, Tree
from engine.drivers.interfaces.runtime import RootFilesystem
from engine.drivers.interfaces.storage import Claim, DiskSpace, Progress, StoredLayer, VerifiedLayer
from engine.formats.llb.keys import Selection
from engine.formats.llb.operations import Copy, FileAction, Stat
from engine.lib.errors import DriverError, ErrorKind
from tests.simulation.drivers.storage import Part as Port


class SimulatedBuildTrees(Port):
    async def begin(
        self, snapshot: SnapshotID, below: Tree, *, bare: bool = False, dockerenv: bool = False
    ) -> RootFilesystem:
        self._check(below)
        await self.perform("begin step", lambda: self.machine.parts.setdefault(snapshot, {}), writes=True)
        return RootFilesystem(lowers=(), upper=f"/builds/{snapshot}/diff", work=f"/builds/{snapshot}/work")

    async def directories(self, tree: Tree) -> tuple[str, ...]:
        self._check(tree)
        return tuple(f"/builds/{snapshot}/diff" for snapshot in reversed(tree))

    async def commit(
        self, snapshot: SnapshotID, stubs: Sequence[str] = (), *, below: Tree = (), with_parents: bool = False
    ) -> None:
        await self.perform("seal step", lambda: None)

    async def edit(
        self, snapshot: SnapshotID, below: Tree, actions: Sequence[FileAction], sources: Sequence[Tree]
    ) -> None:
        self._check(below)
        files: dict[str, bytes] = {}
        for action in actions:
            if action.copy is not None:
                files |= self._copied(action.copy, sources[action.secondary_input])
            elif action.mkfile is not None:
                files[action.mkfile.path.strip("/")] = action.mkfile.data
        await self.perform("edit tree", lambda: self.machine.parts.__setitem__(snapshot, files), writes=True)

    async def receive(
        self,
        snapshot: SnapshotID,
        archive: AsyncIterator[bytes],
        progress: Progress | None = None,
        preload: Sequence[str] = (),
    ) -> None:
        data = b"".join([chunk async for chunk in archive])
        with tarfile.open(fileobj=io.BytesIO(data)) as tar:
            files = {entry.name.strip("./"): body.read() for entry in tar if (body := tar.extractfile(entry))}
        await self.perform("receive tree", lambda: self.machine.parts.__setitem__(snapshot, files), writes=True)

    async def synchronize(
        self,
        snapshot: SnapshotID,
        previous: SnapshotID | None,
        peer: Peer,
        progress: Progress | None = None,
        preload: Sequence[str] = (),
        *,
        previous_is_current: bool = False,
    ) -> Received:
        raise DriverError("synchronize", "this machine has no clients that serve", kind=ErrorKind.NOT_IMPLEMENTED)

    async def send(self, tree: Tree, peer: Peer) -> None:
        raise DriverError("send", "this machine has no clients that serve", kind=ErrorKind.NOT_IMPLEMENTED)

    async def archive(self, tree: Tree) -> AsyncIterator[bytes]:
        yield repr(sorted(self._files(tree).items())).encode()

    async def cache_directory(self, name: str, tree: Tree, selector: str) -> str:
        return f"/cache-mounts/{name}"

    async def has_cache(self, name: str) -> bool:
        return False

    async def copy_cache(self, snapshot: SnapshotID, name: str) -> None:
        raise DriverError("build", f"there is no cache mount {name}", kind=ErrorKind.NOT_FOUND)

    async def cache_mounts(self) -> tuple[CacheMount, ...]:
        return ()

    async def discard_cache(self, name: str) -> bool:
        await trio.lowlevel.checkpoint()
        return False

    async def disk(self) -> DiskSpace:
        return DiskSpace(total=1 << 40, free=1 << 39)

    def secret_directory(self) -> NoReturn:
        raise DriverError("build", "simulated builds have no session, and so no secrets")

    async def save(self, snapshot: SnapshotID, file: NewFile, chunks: AsyncIterator[bytes]) -> Digest:
        body = b"".join([chunk async for chunk in chunks])
        await self.write(snapshot, {file.name: body})
        return Digest(f"sha256:{hashlib.sha256(body).hexdigest()}")

    @asynccontextmanager
    async def populate(self, snapshot: SnapshotID) -> AsyncIterator[str]:
        raise DriverError("fill", "this machine has no directories", kind=ErrorKind.NOT_IMPLEMENTED)
        yield ""

    async def write(
        self, snapshot: SnapshotID, files: Mapping[str, bytes], mode: int = 0o644, mtime_ns: int = 0
    ) -> None:
        await self.perform("write tree", lambda: self.machine.parts.__setitem__(snapshot, dict(files)), writes=True)

    async def digests(self, tree: Tree, selections: Sequence[Selection]) -> tuple[str, ...]:
        def digest(selection: Selection) -> str:
            selected = self._selected(tree, selection.path)
            return "sha256:" + hashlib.sha256(repr(sorted(selected.items())).encode()).hexdigest() if selected else ""

        self._check(tree)
        return tuple(digest(selection) for selection in selections)

    async def read(self, tree: Tree, paths: Sequence[str], offset: int = 0, length: int = 0) -> Mapping[str, bytes]:
        self._check(tree)
        files = self._files(tree)
        selected = {path: files[path.strip("/")] for path in paths if path.strip("/") in files}
        return {path: body[offset : offset + length if length else None] for path, body in selected.items()}

    async def resolve(self, tree: Tree, path: str) -> str:
        return path.strip("/")

    async def entries(self, tree: Tree, path: str, *, inside: bool, pattern: str = "") -> tuple[Stat, ...]:
        files = self._selected(tree, path)
        if not files:
            raise DriverError("list", f"lstat {path}: no such file or directory", kind=ErrorKind.NOT_FOUND)
        entries = (Stat(path=name.rpartition("/")[2], size=len(body)) for name, body in sorted(files.items()))
        return tuple(entry for entry in entries if fnmatch.fnmatch(entry.path, pattern or "*"))

    async def attest(self, snapshot: SnapshotID, tree: Tree, statements: Sequence[tuple[bytes, bytes]]) -> None:
        subjects = ",".join(
            json.dumps({"name": path, "digest": {"sha256": hashlib.sha256(body).hexdigest()}})
            for path, body in sorted(self._files(tree).items())
        ).encode()
        await self.write(snapshot, {str(number): subjects.join(around) for number, around in enumerate(statements)})

    async def opaque_snapshots(self, snapshots: Sequence[SnapshotID]) -> frozenset[SnapshotID]:
        return frozenset()

    async def common_file(self, first: Tree, second: Tree) -> str:
        return min(self._files(first).keys() & self._files(second).keys(), default="")

    async def archive_time(self, snapshot: SnapshotID) -> int:
        raise DriverError("read archive", "this machine's files have no times", kind=ErrorKind.NOT_IMPLEMENTED)

    async def subtract(self, snapshot: SnapshotID, lower: Tree, upper: Tree) -> None:
        await self.write(snapshot, dict(self._files(upper).items() - self._files(lower).items()))

    async def restore(self, snapshot: SnapshotID, layer: VerifiedLayer) -> None:
        await self.write(snapshot, dict(ast.literal_eval(self.machine.blobs[layer.blob.digest].decode())))

    async def pack(
        self, snapshots: Sequence[SnapshotID], claim: Claim, latest_s: int | None = None
    ) -> list[VerifiedLayer]:
        return [await self._pack(snapshot, claim) for snapshot in snapshots]

    async def _pack(self, snapshot: SnapshotID, claim: Claim) -> VerifiedLayer:
        self._check((snapshot,))
        body = repr(sorted(self.machine.parts[snapshot].items())).encode()
        digest = Digest("sha256:" + hashlib.sha256(body).hexdigest())
        await claim([digest])
        await self.perform("store layer", lambda: self.machine.blobs.__setitem__(digest, body), writes=True)
        blob = Descriptor(media_type="application/vnd.oci.image.layer.v1.tar", digest=digest, size=len(body))
        return VerifiedLayer(diff_id=DiffID(digest), blob=blob)

    async def store(self, snapshot: SnapshotID, imported: VerifiedLayer, parent: ChainID | None) -> StoredLayer:
        return StoredLayer(
            content=imported,
            chain_id=chain_id_of(parent, imported.diff_id),
            diff_id=imported.diff_id,
            size=imported.blob.size,
        )

    async def has(self, tree: Tree) -> bool:
        return all(snapshot.startswith("sha256:") or snapshot in self.machine.parts for snapshot in tree)

    async def discard(self, snapshot: SnapshotID) -> None:
        await self.perform("discard step", lambda: self.machine.parts.pop(snapshot, None))

    async def recover(self) -> tuple[SnapshotID, ...]:
        return await self.snapshots()

    async def snapshots(self) -> tuple[SnapshotID, ...]:
        return tuple(sorted(self.machine.parts))

    async def usages(self, snapshots: Sequence[SnapshotID]) -> Mapping[SnapshotID, int]:
        return {snapshot: sum(map(len, self.machine.parts.get(snapshot, {}).values())) for snapshot in snapshots}

    # -- files ---------------------------------------------------------------------------------------------------------

    def _check(self, tree: Tree) -> None:
        for snapshot in tree:
            if not snapshot.startswith("sha256:") and snapshot not in self.machine.parts:
                raise DriverError("build", f"layer {snapshot} no longer exists", kind=ErrorKind.NOT_FOUND)

    def _files(self, tree: Tree) -> dict[str, bytes]:
        return {path: body for snapshot in tree for path, body in self.machine.parts.get(snapshot, {}).items()}

    def _selected(self, tree: Tree, path: str) -> dict[str, bytes]:
        prefix = path.strip("/")
        return {
            name: body
            for name, body in self._files(tree).items()
            if not prefix or fnmatch.fnmatch(name, prefix) or name.startswith(f"{prefix}/")
        }

    def _copied(self, copy: Copy, source: Tree) -> dict[str, bytes]:
        selected, prefix = self._selected(source, copy.src), copy.src.strip("/")
        if not selected and not copy.empty_wildcard:
            raise DriverError("edit tree", f"lstat {copy.src}: no such file or directory", kind=ErrorKind.NOT_FOUND)
        place = copy.dest.strip("/")
        if list(selected) == [prefix] and not copy.dest.endswith("/"):
            return {place: selected[prefix]}
        return {
            f"{place}/{name.removeprefix(prefix).strip('/') or name.rpartition('/')[2]}".strip("/"): body
            for name, body in selected.items()
        }
