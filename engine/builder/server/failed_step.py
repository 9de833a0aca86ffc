"""Keeps the files of a failed step as an image of the build cache, in which the user can open a shell."""

from collections.abc import Mapping

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.image.image import FAILED_STEP
from engine.aggregates.values.ids import short
from engine.builder.build import Build
from engine.builder.documents.manifests import platform_json
from engine.builder.documents.redaction import possible_secrets, variables_without_arguments
from engine.builder.exporters.image import ImagePacker, Product
from engine.builder.solver.executor import ProcessFailedError, has_secrets
from engine.builder.solver.solver import SolveError
from engine.drivers.interfaces.build_trees import BuildTrees, Tree, is_layer
from engine.formats.dockerfile.interface import BuiltImage
from engine.formats.llb.graph import Graph
from engine.formats.llb.operations import Exec
from engine.lib import shell
from engine.lib.clock import Clock
from engine.lib.errors import DriverError, Rejected
from engine.reactors.image.registrar import ImageRegistrar

SIZE_BYTES_MAX = 1 << 30
"""The error waits while the files that the stage has written are packed."""
FREE_BYTES_MIN = 1 << 30


class FailedStepExporter:
    """Makes images of failed steps."""

    def __init__(self, trees: BuildTrees, packer: ImagePacker, registrar: ImageRegistrar, clock: Clock) -> None:
        self._trees = trees
        self._packer = packer
        self._registrar = registrar
        self._clock = clock
        self._searching = trio.CapacityLimiter(1)

    async def with_image(self, build: Build, failed: SolveError) -> SolveError:
        """Return the error with a command that enters its step; unchanged if there is no image for that.

        The image has the variables of the graph, except those with build arguments, which may be tokens. Those for
        secrets and proxies are added only when a process starts.
        """
        error = failed.error
        vertex = failed.graph.vertices[failed.digest]
        operation = vertex.operation
        if not (isinstance(error, ProcessFailedError) and error.files and isinstance(operation, Exec)):
            return failed
        assert operation.process is not None, "it has run"
        platform = vertex.platform or build.settings.platform
        variables = variables_without_arguments(operation.process.env, build.options)
        settings = {"Env": variables, "User": operation.process.user, "WorkingDir": operation.process.cwd}
        config = msgspec.json.encode({**platform_json(platform), "config": settings})
        product = Product(image=BuiltImage(id="", platform=platform, graph=Graph(), config=config), tree=error.files)
        try:
            if reason := await self._obstacle(error.files, build.options):
                return _with_hint(failed, error, f"The files of the step were not kept: {reason}.")
            async with build.vertex_progress("keeping the files of the failed step", self._clock):
                add = await self._packer.store_layers(build, await self._packer.pack_image(build, product))
                await self._registrar.add(replace(add, origin=FAILED_STEP, build=""), cause=build.cause)
        except Rejected, DriverError:
            return failed
        files = "that the step has left"
        if has_secrets(operation, build.options):
            files = "from before the step, which had secrets or build arguments"
        command = shell.command(t"docker run --rm -it {short(add.image_id)} /bin/sh")
        hint = f"To open a shell in the files {files}:\n  {command}"
        if dropped := sorted(variable.partition("=")[0] for variable in set(operation.process.env) - set(variables)):
            hint += f"\nThe image lacks the variables that have build arguments: {', '.join(dropped)}."
        return _with_hint(failed, error, hint)

    async def _obstacle(self, files: Tree, options: Mapping[str, str]) -> str:
        """Return why the files get no image, or "". It needs their size twice: as blobs and as layers."""
        written = [snapshot for snapshot in files if not is_layer(snapshot)]
        size = sum((await self._trees.usages(written)).values())
        if size > SIZE_BYTES_MAX:
            return f"its stage has written more than {SIZE_BYTES_MAX >> 30} GiB"
        if (await self._trees.disk()).free - 2 * size < FREE_BYTES_MIN:
            return "disk space is low"
        secrets = {name: value.encode(errors="replace") for name, value in possible_secrets(options).items()}
        if secrets:
            for snapshot in written:
                if name := await self._find_argument(snapshot, secrets):
                    return f"they contain the value of the build argument {name}"
        return ""

    async def _find_argument(self, snapshot: str, secrets: Mapping[str, bytes]) -> str:
        """Return the name of an argument whose value a step has written, even if a later one deletes it; else ""."""
        overlap = max(map(len, secrets.values()))
        found, data = "", b""
        async for chunk in self._trees.archive((snapshot,)):  # It is read to the end, which ends its worker.
            data = data[-overlap:] + chunk
            found = found or await trio.to_thread.run_sync(_first_in, data, secrets, limiter=self._searching)
        return found


def _first_in(data: bytes, secrets: Mapping[str, bytes]) -> str:
    return next((name for name, value in secrets.items() if value in data), "")


def _with_hint(failed: SolveError, error: DriverError, hint: str) -> SolveError:
    explained = DriverError("build", f"{error.message}\n{hint}", exit_code=error.exit_code)
    return SolveError(explained, failed.graph, failed.digest)
