"""Runs the image of a frontend (`# syntax=`): a process that speaks gRPC on its stdin and stdout.

It is confined like a step, and has no privileges whatever the build has. Its options are in its environment. What it
writes to stderr is shown in the progress. Source: moby/buildkit frontend/gateway/gateway.go.
"""

import msgspec

from engine.aggregates.values.container.config import HostConfig
from engine.builder.build import Build
from engine.builder.documents.manifests import platform_json
from engine.builder.documents.outputs import flag
from engine.builder.documents.programs import Program, find_program
from engine.builder.frontends.builtin import FrontendRunner
from engine.builder.solver.executor import SHM_BYTES, bind_mount
from engine.builder.solver.processes import StepProcess, StepProcesses
from engine.builder.solver.solver import Solver
from engine.builder.solver.step_networks import NO_NETWORK
from engine.builder.worker import Worker
from engine.drivers.interfaces.build_trees import BuildTrees
from engine.eventlog.store import StateStore
from engine.formats.dockerfile.interface import Request
from engine.formats.llb.graph import to_definition
from engine.formats.llb.operations import Platform
from engine.lib.errors import Reason, Rejected
from engine.lib.rpc.http2 import Connection, Serve
from engine.lib.rpc.messages import sorted_dict, to_value
from engine.lib.rpc.proto import buildkit_pb2 as pb

_LABEL = "moby.buildkit.frontend."
_OWN_GRAPH = "/run/config/buildkit/metadata/frontend.bin"


class Gateway:
    """Runs the frontends that are images."""

    def __init__(
        self,
        store: StateStore,
        trees: BuildTrees,
        frontend: FrontendRunner,
        solver: Solver,
        processes: StepProcesses,
        worker: Worker,
    ) -> None:
        self._store = store
        self._trees = trees
        self._frontend = frontend
        self._solver = solver
        self._processes = processes
        self._worker = worker

    async def run(self, build: Build, request: Request, serve: Serve) -> int:
        """Run the image in the option `source` to its end, with `serve` answering its calls.

        Returns:
            The frontend's exit code.

        Raises:
            Rejected: The image is unknown, or lacks a capability.
            DriverError: It did not start.
            SolveError: Its root file system could not be built.
        """
        source = request.options.get("source")
        if not source:
            raise Rejected(Reason.INVALID, "no source specified for gateway")
        program = await self._frontend.answer(build, find_program(request, source))
        _check_capabilities(program, request)
        tree = await self._solver.solve(build, program.graph)
        trees = self._trees
        snapshot = build.temporary_snapshot(self._store.entropy.hex_id())
        files = build.temporary_snapshot(self._store.entropy.hex_id())
        await trees.write(files, {"graph": to_definition(program.graph)})
        process = StepProcess(
            build_id=build.build_id,
            step_id=snapshot,
            args=program.config.entrypoint or ("/run",),
            env=(*(program.config.env or ()), *_environment(self._worker.describe(), request)),
            directory=program.config.working_dir or "/",
            user="",
            hostname="",
            network=NO_NETWORK if flag(program.config.labels or {}, f"{_LABEL}network.none") else "",
            rootfs=await trees.begin(snapshot, tree),
            mounts=(bind_mount(f"{(await trees.directories((files,)))[0]}/graph", _OWN_GRAPH, readonly=True),),
            host=HostConfig(ipc_mode="private", shm_size=SHM_BYTES),
            converse=lambda pipes: Connection(pipes, serve).run(),
        )
        async with build.vertex_progress(f"[internal] run frontend {source}", self._store.clock) as progress:
            return (await self._processes.run_alone(process, progress.write, build.cause)).exit_code


def _check_capabilities(program: Program, request: Request) -> None:
    offered = (program.config.labels or {}).get(f"{_LABEL}caps", "").split(",")
    needed = [
        capability.partition("+")[0] for capability in request.options.get("frontend.caps", "").split(",") if capability
    ]
    for name in needed + ([f"{_LABEL}inputs"] if request.inputs else []):
        if name not in offered:
            raise Rejected(Reason.NOT_IMPLEMENTED, f"unsupported frontend capability {name}")


def _environment(worker: pb.Worker, request: Request) -> list[str]:
    workers = [
        {
            "id": worker.id,
            "labels": sorted_dict(worker.labels),
            "platforms": [platform_json(to_value(platform, Platform)) for platform in worker.platforms],
        }
    ]
    # The engine has imported the caches already, and their addresses may contain tokens.
    options = [f"{name}={value}" for name, value in request.options.items() if name != "cache-imports"]
    return [
        *(f"BUILDKIT_FRONTEND_OPT_{number}={option}" for number, option in enumerate(options)),
        f"BUILDKIT_SESSION_ID={request.session}",
        f"BUILDKIT_WORKERS={msgspec.json.encode(workers).decode()}",
        "BUILDKIT_EXPORTEDPRODUCT=ishmael",
    ]
