"""Sample Dockerfiles and build graphs."""

from collections.abc import Iterator
from pathlib import Path

from engine.formats.llb.graph import CUSTOM_NAME, Graph, Metadata, vertex
from engine.formats.llb.operations import Exec, Input, Mount, Platform, Process, Source

SAMPLES = Path(__file__).with_name("samples.txt").read_text()


def samples() -> Iterator[tuple[str, str, dict[str, str], str]]:
    """(title, digest, options, Dockerfile)."""
    for part in SAMPLES.split("=== ")[1:]:
        head, _, text = part.partition("---\n")
        title, digest, *options = head.splitlines()
        yield title, digest, dict(option.split("=", 1) for option in options), text


def image_and_run() -> Graph:
    image = vertex(Source(identifier="docker-image://docker.io/library/busybox:latest"), platform=Platform(os="linux"))
    process = Process(args=("true",), cwd="/")
    run = vertex(Exec(process=process, mounts=(Mount(dest="/"),)), inputs=(Input(digest=image.digest),))
    return Graph(
        vertices={image.digest: image, run.digest: run},
        result=Input(digest=run.digest),
        metadata={
            run.digest: Metadata(description={CUSTOM_NAME: "[2/2] RUN true"}, capabilities={"exec.meta.base": True})
        },
    )
