"""Results as files for the client: in a folder (`-o type=local`) or in a tar (`-o type=tar`).

A single result is sent as it is. `src`, several platforms, attestations and SOURCE_DATE_EPOCH need a tree of their own,
which is made by file operations. Source: moby/buildkit exporter/local, exporter/tar.
"""

import posixpath
from itertools import combinations

from msgspec.structs import replace

from engine.builder.build import Build
from engine.builder.content.stores import closed_after
from engine.builder.documents.outputs import Output, invalid
from engine.builder.exporters.image import Product
from engine.builder.exporters.image_outputs import BuildResults
from engine.builder.session.sessions import Sessions
from engine.drivers.interfaces.build_trees import BuildTrees, Tree
from engine.formats.llb.operations import NONE, Copy, FileAction
from engine.lib.clock import SECOND_NS, Clock
from engine.lib.entropy import Entropy
from engine.lib.errors import DriverError, ErrorKind

_GO_MODE_DIRECTORY = 1 << 31


class FileExporter:
    """Sends the results of builds to their clients as files."""

    def __init__(self, trees: BuildTrees, sessions: Sessions, clock: Clock, entropy: Entropy) -> None:
        self._trees = trees
        self._sessions = sessions
        self._clock = clock
        self._entropy = entropy

    async def write(self, build: Build, output: Output, built: BuildResults) -> None:
        """Send the results to the client. Raises Rejected or DriverError."""
        is_directory = output.kind == "local"
        async with build.vertex_progress(
            f"exporting to client {'directory' if is_directory else 'tarball'}", self._clock
        ) as progress:
            with progress.action("copying files" if is_directory else "sending tarball"):
                if output.folder:
                    products = [await self._only_folder(build, product, output.folder) for product in built.products]
                    built = replace(built, products=tuple(products))
                tree = await self._arrange(build, output, built)
                if is_directory:
                    await self._sessions.send_tree(build, tree, output.number)
                else:
                    async with closed_after(self._trees.archive(tree)) as chunks:
                        await self._sessions.send_stream(build, chunks, output.number)

    async def _only_folder(self, build: Build, product: Product, folder: str) -> Product:
        """Return a result that has only the contents of one of its folders. Links are resolved inside the result."""
        try:
            path = f"/{await self._trees.resolve(product.tree, folder)}"
            (entry,) = await self._trees.entries(product.tree, path, inside=False)
        except DriverError as error:
            reason = "no such file or directory" if error.kind is ErrorKind.NOT_FOUND else error.message
            raise DriverError("export", f"src={folder}: {reason}", kind=error.kind) from error
        if not entry.mode & _GO_MODE_DIRECTORY:
            raise invalid(f"src={folder}: not a directory")
        snapshot = build.temporary_snapshot(self._entropy.hex_id())
        copy = Copy(src=path, dest="/", mode=NONE, timestamp=NONE, dir_contents=True, create_dest=True)
        await self._trees.edit(snapshot, (), [FileAction(input=NONE, copy=copy)], [product.tree])
        return replace(product, tree=(snapshot,))

    async def _arrange(self, build: Build, output: Output, built: BuildResults) -> Tree:
        is_split = built.by_platform if output.split is None else output.split
        is_mixed = len(built.products) > 1 and not is_split
        actions: list[FileAction] = []
        sources = [product.tree for product in built.products]
        if is_mixed:
            await self._refuse_common_files(built)
        for number, product in enumerate(built.products):
            platform = product.image.id.replace("/", "_")
            folder = f"/{platform}/" if is_split else "/"
            epoch_s = output.epoch(product.image.epoch_s)
            attestations = [attestation for attestation in built.attestations[number] if not attestation.is_default]
            if not (is_split or is_mixed or attestations) and epoch_s is None:
                return product.tree
            time = NONE if epoch_s is None else epoch_s * SECOND_NS
            copy = Copy(src="/", dest=folder, mode=NONE, timestamp=time, dir_contents=True, create_dest=True)
            actions.append(FileAction(input=NONE, secondary_input=number, copy=copy))
            if attestations:
                statements = build.temporary_snapshot(self._entropy.hex_id())
                await self._trees.attest(
                    statements, product.tree, [attestation.around_subjects() for attestation in attestations]
                )
                sources.append((statements,))
            for index, attestation in enumerate(attestations):
                stem, extension = posixpath.splitext(output.prefix + posixpath.basename(attestation.file))
                path = f"{folder}{stem}.{platform}{extension}" if is_mixed else f"{folder}{stem}{extension}"
                copy = Copy(src=f"/{index}", dest=path, mode=0o600, timestamp=time)
                actions.append(FileAction(input=NONE, secondary_input=len(sources) - 1, copy=copy))
        snapshot = build.temporary_snapshot(self._entropy.hex_id())
        await self._trees.edit(snapshot, (), actions, sources)
        return (snapshot,)

    async def _refuse_common_files(self, built: BuildResults) -> None:
        for first, second in combinations(built.products, 2):
            if path := await self._trees.common_file(first.tree, second.tree):
                raise invalid(
                    f"cannot overwrite {path} from {first.image.id} with {second.image.id} "
                    "when split option is disabled"
                )
