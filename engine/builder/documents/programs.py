"""Images that work for the builder: frontends, and scanners that write an SBOM.

Both are found like a base image, so a named context can replace them. The functions ask questions like the Dockerfile
frontend (formats/dockerfile/interface.py). Source: moby/buildkit docs/attestations/sbom-protocol.md.
"""

from collections.abc import Mapping

import msgspec

from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.image.manifest import parse_image_config
from engine.builder.documents.outputs import invalid
from engine.formats.dockerfile.contexts import Contexts, NamedContext
from engine.formats.dockerfile.interface import Asking, Request
from engine.formats.dockerfile.steps import GraphResult, Output, StepDraft, assemble, named
from engine.formats.dockerfile.syntax.errors import DockerfileSyntaxError
from engine.formats.llb.graph import Graph
from engine.formats.llb.operations import NONE, Exec, Mount, MountType, Process

SPDX = "https://spdx.dev/Document"
SCANNER = "docker/buildkit-syft-scanner:stable-1"
_CORE, _EXTRAS, _DESTINATION = "/run/src/core/sbom", "/run/src/extras", "/run/out/"


class Program(msgspec.Struct, frozen=True, kw_only=True):
    """An image to run: the graph of its root file system, and its configuration."""

    graph: Graph
    config: ContainerConfig


def find_program(request: Request, name: str) -> Asking[Program]:
    """Return an image for the engine's platform. Raises Rejected."""
    contexts = Contexts(request)
    mode = request.options.get("image-resolve-mode", "default")
    try:
        context = contexts.find(name, request.platform)
        context = context or NamedContext(name=name, label=name, value=f"docker-image://{name}")
        loaded = yield from contexts.load(context, request.platform, "pull" if mode == "pull" else "default", ("/",))
        graph = assemble(loaded.output)
    except DockerfileSyntaxError as error:
        raise invalid(f"failed to resolve source metadata for {name}: {error.message}") from error
    return Program(graph=graph, config=parse_image_config(loaded.config).config if loaded.config else ContainerConfig())


def scan(
    request: Request, parameters: Mapping[str, str], platform: str, result: Graph, extras: Mapping[str, Graph]
) -> Asking[Graph]:
    """Return the graph of a folder with an in-toto statement for each scanned tree.

    Args:
        request: The build's request, whose named contexts may replace the scanner.
        parameters: The parameters of `--attest type=sbom`.
        platform: The platform to show in the step's name.
        result: The build's result.
        extras: Stages and contexts to scan besides the result, by name.

    Raises:
        Rejected: The scanner cannot be found or has no command.
    """
    name = parameters.get("generator") or SCANNER
    scanner = yield from find_program(request, name)
    args = (*(scanner.config.entrypoint or ()), *(scanner.config.cmd or ()))
    if not args:
        raise invalid(f"scanner {name} does not have cmd")
    variables = {"DESTINATION": _DESTINATION, "SOURCE": _CORE} | ({"SOURCE_EXTRAS": _EXTRAS} if extras else {})
    variables |= {key: value for key, value in parameters.items() if key not in ("type", "generator")}
    env = (*(scanner.config.env or ()), *(f"BUILDKIT_SCAN_{key}={value}" for key, value in variables.items()))
    trees = {_CORE: result} | {f"{_EXTRAS}/sbom-{key}": graph for key, graph in extras.items()}
    mounts = (
        Mount(dest="/"),
        Mount(dest="/tmp", input=NONE, output=NONE, type=MountType.TMPFS),  # noqa: S108 - in the scanner's root
        Mount(dest=_DESTINATION, input=NONE, output=1),
        *(Mount(dest=path, input=number, output=number + 1, readonly=True) for number, path in enumerate(trees, 1)),
    )
    metadata = named(f"[{platform}] generating sbom using {name}")
    step = StepDraft(
        operation=Exec(process=Process(args=args, env=env, cwd=scanner.config.working_dir or "/"), mounts=mounts),
        sources=tuple(Output(GraphResult(graph)) for graph in (scanner.graph, *trees.values())),
        platform=request.platform,
        metadata=msgspec.structs.replace(metadata, ignore_cache=request.options.get("no-cache") == ""),
    )
    return assemble(Output(step, 1))
