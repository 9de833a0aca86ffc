"""Exports and imports the snapshots of a whole Compose project as one tar archive (docs/guides/snapshots.md).

The archive has `project.json`, the directories `volumes/NAME` and `folders/NUMBER`, and last the empty file `end`. Tar
has no other way to tell a complete archive from one that was cut off between two files.
"""

import tarfile
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Mapping
from contextlib import aclosing
from itertools import combinations
from typing import Annotated, Literal

import msgspec

from engine.aggregates.decider import Cause
from engine.aggregates.snapshot import CreateSnapshot, SnapshotSpec
from engine.aggregates.values.container.compose import PROJECT_LABEL
from engine.aggregates.values.ids import ANONYMOUS_VOLUME
from engine.aggregates.values.labels import check_volume_labels
from engine.aggregates.values.volume.folders import Data, Folder, SingleFile, overlap, parse_data
from engine.drivers.interfaces.snapshots import Progress
from engine.eventlog.store import StateStore
from engine.lib import shell
from engine.lib.clock import SECOND_NS
from engine.lib.errors import Reason, Rejected
from engine.operations.volume.snapshots import SnapshotOperations, SnapshotTerms
from engine.planning.snapshot import check_snapshot_name

TEMPORARY_NS = 86_400 * SECOND_NS
"""How long the snapshots for one export or import stay, if it is interrupted before it removes them."""
_INDEX, _END = "project.json", "end"
_INDEX_BYTES_MAX = 1 << 20
_TREES_MAX = 1000


class Tree(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The entry for one volume or folder in the index of a project's archive.

    `source` is the volume's name or the folder's path. `labels` are the volume's labels, and `limit` is its `size`
    option, or "". With `is_file`, the path is that of a single file, which is the only entry of its directory.
    """

    source: str
    is_file: bool = False
    labels: Mapping[str, str] = {}
    limit: Annotated[str, msgspec.Meta(pattern=r"^([0-9]{1,19}(\.[0-9]+)? ?[kKmMgGtTpP]?[iI]?[bB]?)?$")] = ""


class Index(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `project.json`, the first file in a project's archive.

    `images` has the image of each service. `trees` maps each directory of the archive, such as `volumes/shop_db`, to
    the volume or folder that it holds.
    """

    version: Literal[1]
    project: str
    images: Mapping[str, str]
    trees: Annotated[dict[str, Tree], msgspec.Meta(max_length=_TREES_MAX)]


class ProjectArchives:
    """Exports and imports the data of projects. Methods raise Rejected and DriverError."""

    def __init__(self, store: StateStore, snapshots: SnapshotOperations) -> None:
        self._store = store
        self._snapshots = snapshots

    async def export(self, project: str, name: str) -> AsyncGenerator[bytes]:
        """Yield a tar archive of the snapshot `name`, which must have been taken of the whole project (`--project`)."""
        view = self._store.views.snapshots
        records = filter(None, (state.spec.project for state in view.matching(f"@{name}")))
        if (data := next((record for record in records if record.name == project), None)) is None:
            raise Rejected(Reason.NOT_FOUND, f"the snapshot @{name} was not taken with --project {project}")
        snapshots = {
            f"folders/{number}" if isinstance(state.data, Folder) else f"volumes/{state.volume}": state
            for number, state in enumerate((view.find(f"{source}@{name}") for source in data.sources), 1)
        }
        if any(state.spec.project != data for state in snapshots.values()):
            raise Rejected(Reason.CONFLICT, f"a part of the snapshot @{name} was replaced by another snapshot")
        trees = {
            key: Tree(
                source=state.volume,
                is_file=state.spec.is_file,
                labels=_own(state.spec.labels, project),
                limit=state.spec.limit,
            )
            for key, state in snapshots.items()
        }
        index = Index(version=1, project=project, images=data.images, trees=trees)
        yield _entry(_INDEX, msgspec.json.format(msgspec.json.encode(index)))
        async with aclosing(self._snapshots.export(snapshots, _entry(_END, b""))) as chunks:
            async for chunk in chunks:
                yield chunk

    async def import_archive(
        self,
        project: str,
        places: Mapping[str, str],
        others: Collection[str],
        archive: AsyncIterator[bytes],
        cause: Cause,
    ) -> tuple[list[str], Mapping[str, str], list[str]]:
        """Import a project's archive: create its volumes, and fill its folders, which must be empty or missing.

        Args:
            project: The project's name. The archive of another project is refused.
            places: Maps the original path of each folder in the archive to its path on this host. A folder
                that is mapped to "" is skipped.
            others: The volumes that may be created although their names do not begin with the project's.
            archive: The chunks of the archive.
            cause: The cause to record with the events.

        Returns:
            The names of the imported volumes and folders, the image of each service, and warnings.
        """
        store = self._store
        snapshots = self._snapshots
        index, rest = await _read_index(archive)
        targets = self._targets(index, project, places)
        names = [target.name for target in targets.values()]
        volumes = [target.name for target in targets.values() if not isinstance(target, Folder)]
        _check_prefixes(volumes, project, others)
        name = snapshots.new_name("import-", names)
        requests: dict[str, CreateSnapshot | None] = dict.fromkeys((*index.trees, _END))
        for key, target in targets.items():
            spec = SnapshotSpec(
                snapshot_id=store.entropy.hex_id(),
                labels=index.trees[key].labels,
                limit="" if isinstance(target, Folder) else index.trees[key].limit,
                keep_for_ns=TEMPORARY_NS,
                identity=(await snapshots.make_folder(target)).identity if isinstance(target, Folder) else "",
                is_file=isinstance(target, SingleFile),
            )
            requests[key] = CreateSnapshot(reference=f"{target.name}@{name}", at=store.clock.now_ns(), spec=spec)
        demoted = await snapshots.unpack(requests, rest, cause)
        imported = [store.views.snapshots.find(f"{target}@{name}") for target in names]
        await snapshots.restore(imported, Progress(), cause, terms=SnapshotTerms(TEMPORARY_NS))
        await snapshots.remove(imported, cause)
        warnings = [f"{path} was imported without its setuid bit, setgid bit or capabilities" for path in demoted]
        for volume in filter(ANONYMOUS_VOLUME.fullmatch, set(volumes).difference(others)):
            remedy = "to use it, declare it in the Compose file with `external: true` and this id as its `name`"
            warnings.append(f"volume {volume} is anonymous, so Compose will create an empty one instead; {remedy}")
        return names, index.images, warnings

    def _targets(self, index: Index, project: str, places: Mapping[str, str]) -> dict[str, Data]:
        """Return the volume or folder that each directory of the archive goes to, unless it is left out."""
        if index.project != project:
            raise Rejected(Reason.INVALID, f"the archive is of the project {index.project}, not of {project}")
        folders = {tree.source for tree in index.trees.values() if isinstance(parse_data(tree.source), Folder)}
        if folders != places.keys():
            listed = ", ".join(sorted(folders)) or "none"
            raise Rejected(Reason.INVALID, f"give one --folder OLD=NEW for each folder of the archive: {listed}")
        for tree in index.trees.values():
            check_volume_labels(tree.labels)
            if tree.labels != _own(tree.labels, project):
                raise Rejected(Reason.INVALID, f"volume {tree.source} has the label of another project")
            if tree.source not in places:
                check_snapshot_name(tree.source)
                if self._store.views.volumes.get(tree.source) is not None:
                    raise Rejected(Reason.CONFLICT, f"volume {tree.source} already exists: remove it first")
        names = {key: places.get(tree.source, tree.source) for key, tree in index.trees.items()}
        targets = {key: parse_data(name, is_file=index.trees[key].is_file) for key, name in names.items() if name}
        is_valid = all(key.startswith(("volumes/", "folders/")) for key in index.trees)
        if not is_valid or not targets or any(overlap(*pair) for pair in combinations(targets.values(), 2)):
            raise Rejected(Reason.INVALID, "the import needs at least one volume or folder, and none may overlap")
        return targets


def _check_prefixes(volumes: Collection[str], project: str, others: Collection[str]) -> None:
    """Refuse volumes that another project could take for its own, unless the client has named them.

    The random name of an anonymous volume is no other project's.
    """
    if unknown := sorted(set(others) - set(volumes)):
        raise Rejected(Reason.INVALID, f"the archive has no volume {unknown[0]}")
    named = (name for name in volumes if not ANONYMOUS_VOLUME.fullmatch(name))
    if outside := sorted(name for name in named if not name.startswith(f"{project}_") and name not in others):
        problem = f"the archive has volumes whose names do not begin with {project}_, and which other projects may use"
        flags = shell.command(shell.joined(" ", (t"--volume {name}" for name in outside)))
        raise Rejected(Reason.INVALID, f"{problem}: to create them, add {flags}")


def _own(labels: Mapping[str, str], project: str) -> dict[str, str]:
    """Return a volume's labels without one that gives it to another project."""
    return {key: value for key, value in labels.items() if key != PROJECT_LABEL or value == project}


def _entry(name: str, content: bytes) -> bytes:
    header = tarfile.TarInfo(name)
    header.size = len(content)
    return header.tobuf(tarfile.USTAR_FORMAT) + content + bytes(-len(content) % tarfile.BLOCKSIZE)


async def _read_index(archive: AsyncIterator[bytes]) -> tuple[Index, AsyncIterator[bytes]]:
    """Return the first entry of an archive, and the other entries."""
    head = bytearray()
    while len(head) < 2 * _INDEX_BYTES_MAX and (chunk := await anext(archive, None)) is not None:
        head += chunk
    try:
        header = tarfile.TarInfo.frombuf(bytes(head[: tarfile.BLOCKSIZE]), "utf-8", "replace")
        end = tarfile.BLOCKSIZE + min(header.size, _INDEX_BYTES_MAX)
        index = msgspec.json.decode(head[tarfile.BLOCKSIZE : end], type=Index)
    except (tarfile.HeaderError, ValueError, RecursionError) as error:
        raise Rejected(Reason.INVALID, f"not an uncompressed archive of a project: {_INDEX}: {error}") from error

    async def rest() -> AsyncIterator[bytes]:
        yield bytes(head[end + -end % tarfile.BLOCKSIZE :])
        async for chunk in archive:
            yield chunk

    return index, rest()
