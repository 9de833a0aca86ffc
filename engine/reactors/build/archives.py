"""`POST /build`: a build context that is sent as a tar, with the same solver as every build.

Owns the order of such a build, and the client's output (transcript.py has the messages for steps). Source: moby
daemon/builder/dockerfile/builder.go, daemon/builder/remotecontext/detect.go.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

import trio

from engine.aggregates.decider import Cause, Reason, Rejected
from engine.aggregates.values.ids import ImageID
from engine.build.dockerfile.interface import DOCKERFILE, BuiltImage, Outcome, Request
from engine.build.messages import Exporter
from engine.drivers.ports.build_trees import Tree
from engine.errors import PortError
from engine.planning.build_requests import ArchiveBuild
from engine.reactors.build.cache_transfers import CacheTransfers
from engine.reactors.build.exporters import Product
from engine.reactors.build.results import Build, Settings
from engine.reactors.build.service import Builds
from engine.reactors.build.solver import Failed
from engine.reactors.build.steps import HOST_NETWORK, StepFailed, entitlements_of
from engine.reactors.build.transcript import instructions, transcript
from engine.reactors.images.layers import Emit


async def build_archive(
    builds: Builds, wish: ArchiveBuild, context: AsyncIterator[bytes], emit: Emit, cause: Cause
) -> None:
    """Raises Rejected or PortError before the first message for errors in the request or the Dockerfile."""
    settings = Settings(
        network=wish.network,
        pull=wish.pull,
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
            await builds.trees.receive(part, context)
            build.contexts = {"context": (part,), "dockerfile": (part,)}
            await _check_dockerfile(builds, part, wish.options["filename"])
        options = {**wish.options, "cmdline": ""}  # for the classic builder, `# syntax=` is a comment
        outcome = await builds.frontend.run(build, Request(options=options, session="", platform=builds.host))
        if not isinstance(outcome, Outcome) or len(outcome.images) != 1:
            raise Rejected(Reason.INVALID, "multi-platform builds need BuildKit")
        try:
            tree = await _solve(builds, build, outcome.images[0], wish, emit)
        except Failed as failed:
            raise _classic_error(failed) from failed
        image_id = await builds.exporters.to_image(build, Product(image=outcome.images[0], tree=tree), wish.names)
    await _tell_image(image_id, wish, emit)


async def _check_dockerfile(builds: Builds, part: str, name: str) -> None:
    """Docker's classic builder has its own message for a missing one."""
    names = (name, name.lower()) if name == "Dockerfile" else (name,)
    if not await builds.trees.read((part,), names, length=1):
        raise Rejected(Reason.SYSTEM, f"Cannot locate specified Dockerfile: {name}")


def _cache_from(builds: Builds, wish: ArchiveBuild) -> tuple[ImageID, ...] | None:
    found = [builds.find_image(name) for name in wish.cache_from]
    return tuple(state.image_id for state in found if state is not None) if wish.cache_from else None


async def _solve(builds: Builds, build: Build, image: BuiltImage, wish: ArchiveBuild, emit: Emit) -> Tree:
    """Solve the graph, and report its progress."""
    failures: list[Exception] = []
    results: list[Tree] = []

    async def solve() -> None:
        try:
            results.append(await builds.solver.solve(build, image.graph, builds.exporters.ahead(build)))
        except Exception as failure:
            failures.append(failure)  # raised outside, because a nursery would wrap it in a group
        finally:
            build.progress.end()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(solve, name="solve")
        try:
            async for message in transcript(build.progress, instructions(image.graph), build.keys, nursery):
                if not wish.quiet:
                    await emit(message)
        except Exception as failure:
            failures.append(failure)
            nursery.cancel_scope.cancel()
    if failures:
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


def _classic_error(failed: Failed) -> Rejected | PortError:
    """Return the error for the client, with the message of Docker's classic builder."""
    error = failed.error
    if not isinstance(error, StepFailed):
        return error
    words = f"The command '{error.command}' returned a non-zero code: {error.exit_code}"
    return PortError("build", words, exit_code=error.exit_code)
