"""Keeps the files of a failed step as an image of the build cache, in which the user can open a shell."""

import msgspec
from msgspec.structs import replace

from engine.aggregates.image.image import FAILED_STEP
from engine.aggregates.values.ids import short
from engine.builder.build import Build
from engine.builder.documents.manifests import platform_json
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

    async def with_image(self, build: Build, failed: SolveError) -> SolveError:
        """Return the error with a command that enters its step; unchanged if there is no image for that.

        The image has the variables of the graph. Those for secrets and proxies are added only when a process starts.
        """
        error = failed.error
        vertex = failed.graph.vertices[failed.digest]
        operation = vertex.operation
        if not (isinstance(error, ProcessFailedError) and error.files and isinstance(operation, Exec)):
            return failed
        assert operation.process is not None, "it has run"
        platform = vertex.platform or build.settings.platform
        settings = {"Env": operation.process.env, "User": operation.process.user, "WorkingDir": operation.process.cwd}
        config = msgspec.json.encode({**platform_json(platform), "config": settings})
        product = Product(image=BuiltImage(id="", platform=platform, graph=Graph(), config=config), tree=error.files)
        try:
            if reason := await self._obstacle(error.files):
                return _with_hint(failed, error, f"The files of the step were not kept: {reason}.")
            async with build.vertex_progress("keeping the files of the failed step", self._clock):
                add = await self._packer.store_layers(build, await self._packer.pack_image(build, product))
                await self._registrar.add(replace(add, origin=FAILED_STEP, build=""), cause=build.cause)
        except Rejected, DriverError:
            return failed
        files = "from before the step, which had secrets" if has_secrets(operation) else "that the step has left"
        command = shell.command(t"docker run --rm -it {short(add.image_id)} /bin/sh")
        hint = f"To open a shell in the files {files}:\n  {command}"
        return _with_hint(failed, error, hint)

    async def _obstacle(self, files: Tree) -> str:
        """Return why the files are not worth an image, or "". It needs their size twice: as blobs and as layers."""
        size = sum((await self._trees.usages([snapshot for snapshot in files if not is_layer(snapshot)])).values())
        if size > SIZE_BYTES_MAX:
            return f"its stage has written more than {SIZE_BYTES_MAX >> 30} GiB"
        return "disk space is low" if (await self._trees.disk()).free - 2 * size < FREE_BYTES_MIN else ""


def _with_hint(failed: SolveError, error: DriverError, hint: str) -> SolveError:
    explained = DriverError("build", f"{error.message}\n{hint}", exit_code=error.exit_code)
    return SolveError(explained, failed.graph, failed.digest)
