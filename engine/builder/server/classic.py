"""`POST /build`: a build context that is sent as a tar, with the same solver as every build.

Owns the order of such a build, and the client's output (transcript.py has the messages for steps). Source: moby
daemon/builder/dockerfile/builder.go, daemon/builder/remotecontext/detect.go.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping
from itertools import islice

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.values.ids import ImageID
from engine.builder.cache.transfers import CacheTransfers
from engine.builder.documents.outputs import Exporter
from engine.builder.exporters.image import Product
from engine.builder.results import Build, Settings
from engine.builder.server.transcript import transcript
from engine.builder.service import Builds
from engine.builder.solver.solver import Failed
from engine.builder.solver.steps import HOST_NETWORK, StepFailed, entitlements_of
from engine.dockerfile.contexts import IGNORE_FILE, dockerfile_paths
from engine.dockerfile.interface import DOCKERFILE, BuiltImage, InstructionError, Outcome, Request
from engine.drivers.interfaces.build_trees import Tree
from engine.errors import DriverError, Reason, Rejected
from engine.llb.graph import Graph
from engine.operations.image.content.layers import Emit
from engine.planning.builder.requests import ArchiveBuild


async def build_archive(
    builds: Builds, wish: ArchiveBuild, context: AsyncIterator[bytes], emit: Emit, cause: Cause
) -> None:
    """Raises Rejected or DriverError before the first message for errors in the request or the Dockerfile's syntax."""
    settings = Settings(
        network=wish.network,
        pull=wish.pull,
        is_classic=True,
        cache_from=_cache_from(builds, wish),
        entitlements=entitlements_of([HOST_NETWORK] * (wish.network == "host"), builds.config),
        credentials=wish.credentials,
        platform=builds.host,
    )
    names = tuple(map(str, wish.names))
    begun = builds.begun(
        settings, cause, frontend=DOCKERFILE, options=wish.options, names=names, client_id=wish.build_id
    )
    async with begun as build:
        imports = [
            Exporter(type="registry", attributes={"ref": name}) for name in wish.cache_from if builds.find_image(name)
        ]
        await CacheTransfers(builds, build).load(imports)
        if not wish.remote:
            part = build.temporary_part(builds.new_id())
            await builds.trees.receive(part, context, preload=_frontend_files(wish.options["filename"]))
            build.contexts = {"context": (part,), "dockerfile": (part,)}
            await _check_dockerfile(builds, part, wish.options["filename"])
        image = await _convert(builds, build, wish, emit)
        try:
            tree = await _solve(builds, build, image, wish, emit)
        except Failed as failed:
            raise _classic_error(failed) from failed
        product = Product(image=image, tree=tree, cache="layers")
        image_id = await builds.exporters.to_image(build, product, wish.names, is_classic=True)
    await _tell_image(image_id, wish, emit)


def _frontend_files(dockerfile: str) -> tuple[str, ...]:
    """Return the files of a context that the frontend reads."""
    return (*dockerfile_paths(dockerfile), IGNORE_FILE)


async def _check_dockerfile(builds: Builds, part: str, name: str) -> None:
    """Docker's classic builder has its own message for a missing one."""
    names = (name, name.lower()) if name == "Dockerfile" else (name,)
    if not await builds.trees.read((part,), names, length=1):
        raise Rejected(Reason.SYSTEM, f"Cannot locate specified Dockerfile: {name}")


def _cache_from(builds: Builds, wish: ArchiveBuild) -> tuple[ImageID, ...] | None:
    found = [builds.find_image(name) for name in wish.cache_from]
    return tuple(state.image_id for state in found if state is not None) if wish.cache_from else None


async def _convert(builds: Builds, build: Build, wish: ArchiveBuild, emit: Emit) -> BuiltImage:
    """An instruction's error, such as a missing base image, is in the stream: only then docker-py raises BuildError."""
    request = Request(options=wish.options, session="", platform=builds.host, is_classic=True)
    try:
        outcome = await builds.frontend.run(build, request)
    except InstructionError as error:
        await emit({"stream": f"{error.heading}\n"})
        raise
    if not isinstance(outcome, Outcome) or len(outcome.images) != 1:
        raise Rejected(Reason.INVALID, "multi-platform builds need BuildKit")
    return outcome.images[0]


def _earlier_stages(image: BuiltImage) -> Iterator[Graph]:
    """Yield the graph up to the result of each stage before the target."""
    ends: dict[str, int] = {digest: number for number, digest in enumerate(image.graph.vertices, 1)}
    for result in image.listing.earlier:
        yield replace(
            image.graph, vertices=dict(islice(image.graph.vertices.items(), ends[result.digest])), result=result
        )


async def _solve(builds: Builds, build: Build, image: BuiltImage, wish: ArchiveBuild, emit: Emit) -> Tree:
    """Solve one stage after the other, and report the progress. A quiet build reports it only if it fails."""
    failures: list[Exception] = []
    results: list[Tree] = []
    withheld: list[Mapping[str, object]] = []

    async def solve() -> None:
        try:
            for graph in _earlier_stages(image):
                await builds.solver.solve(build, graph)
            results.append(await builds.solver.solve(build, image.graph, builds.exporters.ahead(build)))
        except Exception as failure:
            failures.append(failure)  # raised outside, because a nursery would wrap it in a group
        finally:
            build.progress.end()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(solve, name="solve")
        try:
            async for message in transcript(build.progress, image, build.keys, nursery):
                if wish.quiet:
                    withheld.append(message)
                else:
                    await emit(message)
        except Exception as failure:
            failures.append(failure)
            nursery.cancel_scope.cancel()
    if failures:
        for message in withheld:
            await emit(message)
        raise failures[0]
    return results[0]


async def _tell_image(image_id: ImageID, wish: ArchiveBuild, emit: Emit) -> None:
    if wish.quiet:
        await emit({"stream": f"{image_id}\n"})
        return
    await emit({"aux": {"ID": image_id}})
    await emit({"stream": f"Successfully built {image_id.partition(':')[2][:12]}\n"})
    for name in wish.names:
        await emit({"stream": f"Successfully tagged {name.familiar}\n"})


def _classic_error(failed: Failed) -> Rejected | DriverError:
    """Return the error for the client, with the message of Docker's classic builder."""
    error = failed.error
    if not isinstance(error, StepFailed):
        # The CLI exits with the code. For a program that did not start it is 1, not the 127 of `docker run`.
        return DriverError("build", error.message, kind=error.kind) if isinstance(error, DriverError) else error
    words = f"The command '{error.command}' returned a non-zero code: {error.exit_code}"
    return DriverError("build", words, exit_code=error.exit_code)
