"""What the targets of a bake share, with and without `target:`, and what two bakes do not."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.audit import TRASH, settled_without_leaks
from tests.support.builds.classic import write
from tests.support.builds.results import steps_that_ran
from tests.support.clients.buildx import bake, install_buildx
from tests.support.engine import Engine
from tests.support.processes import everybody
from tests.support.servers.downloads import changing_download

pytestmark = [pytest.mark.root, pytest.mark.slow]


@pytest.fixture
def url(engine: Engine) -> Iterator[str]:
    with changing_download(engine) as url:
        yield url


def test_a_base_has_its_secrets_in_the_targets_that_build_on_it(engine: Engine, tmp_path: Path, url: str) -> None:
    """The steps of those targets do not get them."""
    read = "RUN --mount=type=secret,id=token --mount=type=ssh echo $(cat /run/secrets/token; ls $SSH_AUTH_SOCK)"
    dockerfile = f"""FROM busybox AS first
ADD {url} /
COPY Dockerfile /
{read} > /first
FROM base
{read} >> /later
"""
    secrets = [f"id={name},src=token" for name in ("token", "HTTP_AUTH_HEADER_127.0.0.1")]
    targets = {
        "first": {"target": "first", "secret": secrets, "ssh": ["default=key"]},
        "second": {"contexts": {"base": "target:first"}},
        "third": {"contexts": {"base": "target:second"}, "tags": ["third"]},
    }
    write(tmp_path, {"Dockerfile": dockerfile, "token": "sesame\n", "bake.json": json.dumps({"target": targets})})
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "key"], check=True)
    install_buildx(engine)
    bake(engine, tmp_path, "third")
    lines = engine.out("run", "--rm", "third", "sh", "-c", "head -1 /download; cat /first /later").splitlines()
    assert lines == ["sesame", "sesame /run/buildkit/ssh_agent.0"]


def test_linked_targets_get_the_same_download(engine: Engine, tmp_path: Path, url: str) -> None:
    targets = {
        "first": {"target": "first", "tags": ["first"]},
        "second": {"contexts": {"base": "target:first"}, "tags": ["second"]},
    }
    dockerfile = f"FROM busybox AS first\nADD {url} /\nFROM base\nCOPY Dockerfile /\n"
    write(tmp_path, {"Dockerfile": dockerfile, "bake.json": json.dumps({"target": targets})})
    install_buildx(engine)
    bake(engine, tmp_path, *targets)
    first, second = (engine.out("run", "--rm", name, "cat", "/download") for name in targets)
    assert first == second
    settled_without_leaks(engine, besides=TRASH)


def bytes_read() -> int:
    """Return how much this process and its finished children, such as buildx, have read."""
    return int(Path("/proc/self/io").read_text().split()[1])


def test_a_changed_file_of_a_common_context_is_sent_once(engine: Engine, tmp_path: Path) -> None:
    targets = {
        "first": {"target": "first", "tags": ["first"]},
        **{name: {"contexts": {"base": "target:first"}, "tags": [name]} for name in ("second", "third", "fourth")},
    }
    dockerfile = "FROM scratch AS first\nCOPY data /\nFROM base\n"
    write(tmp_path, {"Dockerfile": dockerfile, "data": "", "bake.json": json.dumps({"target": targets})})
    install_buildx(engine)
    bake(engine, tmp_path, *targets)
    (tmp_path / "data").write_bytes(bytes(size := 32 << 20))
    before = bytes_read()
    bake(engine, tmp_path, *targets)
    assert size <= bytes_read() - before < 2 * size
    for name in targets:
        assert "have changed\n" not in engine.replay("why-rebuilt", name).stdout, "the file is not named"


def test_a_common_step_has_the_secret_that_only_one_target_has(engine: Engine, tmp_path: Path) -> None:
    """The step before it waits until that target has begun. Another target stands in between, so it begins last."""
    meeting = "RUN --mount=type=cache,target=/common"
    dockerfile = f"""FROM busybox AS first
COPY Dockerfile /
FROM base AS between
FROM base AS common
{meeting} until [ -e /common/begun ]; do sleep 0.05; done
RUN --mount=type=secret,id=token cat /run/secrets/token > /seen || true
FROM busybox AS begin
{meeting} touch /common/begun /begun
FROM common
COPY --from=begin /begun /
"""
    on_first = {"contexts": {"base": "target:first"}}
    targets = {
        "first": {"target": "first"},
        "between": {"target": "between", **on_first},
        **{name: {"target": "common", **on_first} for name in ("lint", "test", "docs")},
        "release": {"contexts": {"base": "target:between"}, "secret": ["id=token,src=token"], "tags": ["release"]},
    }
    write(tmp_path, {"Dockerfile": dockerfile, "token": "sesame", "bake.json": json.dumps({"target": targets})})
    install_buildx(engine)
    bake(engine, tmp_path, *targets)
    assert engine.out("run", "--rm", "release", "cat", "/seen") == "sesame"


def test_targets_with_separate_contexts_share_a_secret_and_a_download(engine: Engine, tmp_path: Path, url: str) -> None:
    """The target with the secret begins last, because it has a long Dockerfile. The common steps wait for it."""
    meeting = "RUN --mount=type=cache,target=/separate"
    common = f"""FROM busybox AS common
{meeting} until [ -e /separate/begun ]; do sleep 0.05; done
RUN --mount=type=secret,id=token cat /run/secrets/token > /seen || true
ADD {url} /
"""
    release = (
        f"FROM busybox AS begin\n{meeting} touch /separate/begun /begun\nFROM common\nCOPY --from=begin /begun /\n"
    )
    targets = {name: {"context": name, "tags": [name]} for name in ("lint", "test", "docs", "release")}
    files = {f"{name}/Dockerfile": common for name in targets}
    files["release/Dockerfile"] += release + "LABEL a=b\n" * 1000
    targets["release"]["secret"] = ["id=token,src=token"]
    write(tmp_path, {**files, "token": "sesame", "bake.json": json.dumps({"target": targets})})
    install_buildx(engine)
    bake(engine, tmp_path, *targets)
    seen = engine.out("run", "--rm", "release", "cat", "/seen", "/download")
    assert seen.startswith("sesame")
    assert engine.out("run", "--rm", "lint", "cat", "/seen", "/download") == seen


def test_two_commands_with_one_trace_id_share_no_secret_and_no_download(
    engine: Engine, tmp_path: Path, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both have the same graph. Its first step runs until the test has seen it once for each command."""
    monkeypatch.setenv("TRACEPARENT", f"00-{'1' * 32}-{'2' * 16}-01")
    seconds = f"{engine.process.pid}001"
    dockerfile = f"""FROM busybox
RUN --mount=type=secret,id=token cp /run/secrets/token /seen; sleep {seconds} || true
ADD {url} /
"""
    names = ("one", "two")
    write(tmp_path, {"Dockerfile": dockerfile, **{name: f"{name}\n" for name in names}})
    install_buildx(engine)

    def build(name: str) -> None:
        secret = f"--secret=id=token,src={tmp_path / name}"
        engine.cli("buildx", "build", "--no-cache", secret, "-t", name, str(tmp_path))

    def sleepers() -> list[int]:
        return [pid for pid, command in everybody("cmdline") if command == f"sleep\0{seconds}\0".encode()]

    with ThreadPoolExecutor() as pool:
        builds = pool.map(build, names)
        try:
            engine.wait_for(lambda: len(sleepers()) == len(names))
        finally:
            for pid in sleepers():
                os.kill(pid, signal.SIGKILL)
        list(builds)
    one, two = (engine.out("run", "--rm", name, "cat", "/seen", "/download").splitlines() for name in names)
    assert (one[0], two[0]) == names
    assert one[-1] != two[-1]


def test_a_step_that_one_target_has_run_is_not_shown_as_cached_for_another(engine: Engine, tmp_path: Path) -> None:
    """The target `late` needs time to read its Dockerfile. In the last step, each target waits for the other."""
    early = """FROM busybox
RUN echo common
ARG NAME
RUN --mount=type=cache,target=/arrived touch /arrived/$NAME; until [ $(ls /arrived | wc -l) = 2 ]; do sleep 0.1; done
"""
    targets = {name: {"dockerfile": name, "args": {"NAME": name}} for name in ("early", "late")}
    write(
        tmp_path, {"early": early, "late": early + "LABEL a=b\n" * 5000, "bake.json": json.dumps({"target": targets})}
    )
    install_buildx(engine)
    progress = bake(engine, tmp_path, "--progress=rawjson", *targets)
    assert any("echo common" in step for step in steps_that_ran(progress))
