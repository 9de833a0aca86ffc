"""With ISHMAEL_CHECK_CACHE=1, each Dockerfile that an end-to-end test builds is also a test of the exported cache.

Two empty engines get the images of the test's engine. The first repeats the build and exports its cache, and the second
builds from that cache. Both images must have the same layers and files. The test's own engine is only read.
"""

import argparse
import hashlib
import io
import json
import os
import subprocess
import tarfile
import tempfile
import warnings
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Any
from urllib.parse import parse_qsl

import pytest

from tests.support.clients.buildx import install_buildx
from tests.support.engine import COMMAND_S, Daemon, Engine
from tests.support.servers.registry import tool

IS_ENABLED = bool(os.environ.get("ISHMAEL_CHECK_CACHE"))
_IMAGE = "round-trip"
_DROPPED_OPTIONS = "-t --tag -o --output --cache-from --cache-to --no-cache-filter --iidfile --metadata-file --progress"
_DROPPED_FLAGS = "--push --load --no-cache -q --quiet"


def watch_builds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Check each build that succeeds through `Engine.cli` or `Engine.request`."""

    def cli(engine: Engine, *arguments: str, **options: Any) -> subprocess.CompletedProcess[str]:
        done = Daemon.cli(engine, *arguments, **options)
        if done.returncode == 0 and "build" in arguments[:2]:
            check_build(engine, arguments[arguments.index("build") + 1 :], (options.get("data") or "").encode())
        return done

    def request(engine: Engine, method: str, path: str, body: Any = None, **headers: str) -> tuple[int, bytes]:
        status, response = Daemon.request(engine, method, path, body, **headers)
        route, _, query = path.partition("?")
        if route.endswith("/build") and b"Successfully built" in response:
            check_build(engine, _arguments_of(dict(parse_qsl(query))), body or b"")
        return status, response

    monkeypatch.setattr(Engine, "cli", cli)
    monkeypatch.setattr(Engine, "request", request)


def _arguments_of(query: dict[str, str]) -> list[str]:
    arguments = [f"--build-arg={name}={value}" for name, value in json.loads(query.get("buildargs", "{}")).items()]
    arguments += [f"--file={query.get('dockerfile', '')}", f"--target={query.get('target', '')}"]
    return [*arguments, query.get("remote", "-")]


def check_build(engine: Engine, arguments: Sequence[str], stdin: bytes = b"") -> None:
    """Check the build with these arguments of `docker build`. Warn if an empty engine cannot make its image at all."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument(*_DROPPED_OPTIONS.split())
    parser.add_argument(*_DROPPED_FLAGS.split(), action="store_true")
    command = [tool("docker"), "build", "--progress=plain", "-t", _IMAGE, *parser.parse_known_args(arguments)[1]]

    def build(option: str) -> tuple[object, str]:
        with _empty_engine(engine) as empty:
            done = subprocess.run(
                [*command, option], input=stdin, env=empty.environment, capture_output=True, timeout=COMMAND_S,
                check=False,
            )  # fmt: skip
            return _layers_and_files(empty), done.stderr.decode(errors="replace")

    with tempfile.TemporaryDirectory() as cache:
        exported, output = build(f"--cache-to=type=local,dest={cache}")
        if exported is None:
            warnings.warn(f"the cache of a build was not checked: {output[-300:]}", stacklevel=1)
            return
        imported, output = build(f"--cache-from=type=local,src={cache}")
    assert imported == exported, f"a build from the exported cache gave another image:\n{output}"
    print("the cache of a build was checked")


@contextmanager
def _empty_engine(source: Engine) -> Iterator[Engine]:
    """Yield an engine that has the named images of another one, and reaches the same registries."""
    names = [name for image in source.json("/images/json") for name in image["RepoTags"] or ()]
    with closing(Engine("--bridge=none", "--iptables=false", "--ip6tables=false", beside=source)) as engine:
        engine.start()
        install_buildx(engine)
        if names:
            engine.request(
                "POST", "/images/load", source.request("GET", "/images/get?names=" + "&names=".join(names))[1]
            )
        yield engine


def _layers_and_files(engine: Engine) -> object:
    """Return the DiffIDs of the image, and the files that its containers see. None if there is no image."""
    status, body = engine.request("GET", f"/images/{_IMAGE}/json")
    if status != 200:
        return None
    container = engine.post("/containers/create", {"Image": _IMAGE, "Cmd": ["true"]})["Id"]
    files = {}
    with tarfile.open(fileobj=io.BytesIO(engine.request("GET", f"/containers/{container}/export")[1])) as archive:
        for entry in archive:
            content = hashlib.sha256(archive.extractfile(entry).read()).hexdigest() if entry.isreg() else entry.linkname
            files[entry.name] = (entry.type, entry.mode, entry.uid, entry.gid, content)
    return json.loads(body)["RootFS"], files
