"""Results as files for the client: in a folder (`-o type=local`) or in a tar (`-o type=tar`).

A single result is sent as it is. Several platforms, attestations and SOURCE_DATE_EPOCH need a tree of their own, which
is made by file operations. Source: moby/buildkit exporter/local, exporter/tar.
"""

from __future__ import annotations

import posixpath
from itertools import combinations

from engine.builder.cache.stores import closed_after
from engine.builder.documents.outputs import Output, invalid
from engine.builder.exporters.image_outputs import Built
from engine.builder.results import Build
from engine.builder.service import Builds
from engine.clock import SECOND_NS
from engine.drivers.interfaces.build_trees import Tree
from engine.llb.operations import NONE, Copy, FileAction


async def write_files(builds: Builds, build: Build, output: Output, built: Built) -> None:
    """Raises Rejected or DriverError."""
    is_folder = output.kind == "local"
    async with build.showing(f"exporting to client {'directory' if is_folder else 'tarball'}", builds.clock) as shown:
        with shown.action("copying files" if is_folder else "sending tarball"):
            tree = await _arranged(builds, build, output, built)
            if is_folder:
                await builds.sessions.send_tree(build, tree, output.number)
            else:
                async with closed_after(builds.trees.archive(tree)) as chunks:
                    await builds.sessions.send_stream(build, chunks, output.number)


async def _arranged(builds: Builds, build: Build, output: Output, built: Built) -> Tree:
    is_split = built.by_platform if output.split is None else output.split
    is_mixed = len(built.products) > 1 and not is_split
    actions: list[FileAction] = []
    sources = [product.tree for product in built.products]
    if is_mixed:
        await _refuse_common_files(builds, built)
    for number, product in enumerate(built.products):
        platform = product.image.id.replace("/", "_")
        folder = f"/{platform}/" if is_split else "/"
        epoch_s = output.epoch(product.image.epoch_s)
        attestations = [one for one in built.attestations[number] if not one.is_default]
        if not (is_split or is_mixed or attestations) and epoch_s is None:
            return product.tree
        time = NONE if epoch_s is None else epoch_s * SECOND_NS
        copy = Copy(src="/", dest=folder, mode=NONE, timestamp=time, dir_contents=True, create_dest=True)
        actions.append(FileAction(input=NONE, secondary_input=number, copy=copy))
        if attestations:
            statements = build.temporary_part(builds.new_id())
            await builds.trees.attest(statements, product.tree, [one.around_subjects() for one in attestations])
            sources.append((statements,))
        for index, one in enumerate(attestations):
            stem, extension = posixpath.splitext(output.prefix + posixpath.basename(one.file))
            path = f"{folder}{stem}.{platform}{extension}" if is_mixed else f"{folder}{stem}{extension}"
            copy = Copy(src=f"/{index}", dest=path, mode=0o600, timestamp=time)
            actions.append(FileAction(input=NONE, secondary_input=len(sources) - 1, copy=copy))
    part = build.temporary_part(builds.new_id())
    await builds.trees.edit(part, (), actions, sources)
    return (part,)


async def _refuse_common_files(builds: Builds, built: Built) -> None:
    for first, second in combinations(built.products, 2):
        if path := await builds.trees.common_file(first.tree, second.tree):
            raise invalid(
                f"cannot overwrite {path} from {first.image.id} with {second.image.id} when split option is disabled"
            )
