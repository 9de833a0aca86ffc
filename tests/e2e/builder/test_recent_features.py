"""What BuildKit has gained up to the release that the builder follows, through a current buildx."""

import json
import subprocess
import tarfile
from pathlib import Path

import pytest

from tests.support.builds.buildx import build
from tests.support.builds.classic import write
from tests.support.clients.buildx import install_current_buildx
from tests.support.engine import Engine
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root
REPORTS = """FROM scratch
COPY .npmrc /app/
COPY --chown=5:6 --chmod=640 result /app/reports/unit/
COPY link /
"""


@pytest.fixture(autouse=True)
def buildx(engine: Engine) -> None:
    install_current_buildx(engine)


@pytest.fixture
def reports(tmp_path: Path) -> Path:
    context = write(tmp_path / "context", {"Dockerfile": REPORTS, ".npmrc": "token", "result": "ok", "link/keep": ""})
    (context / "link/latest").symlink_to("/../app/reports")
    return context


@pytest.mark.parametrize("source", ["/app/reports", "latest/"])
def test_an_output_with_src_has_only_that_folder(engine: Engine, reports: Path, tmp_path: Path, source: str) -> None:
    folder, archive = tmp_path / "out", tmp_path / "out.tar"
    build(engine, reports, f"-otype=local,dest={folder},src={source}", f"-otype=tar,dest={archive},src={source}")
    assert sorted(str(path.relative_to(folder)) for path in folder.rglob("*")) == ["unit", "unit/result"]
    with tarfile.open(archive) as tar:
        assert tar.getnames() == ["unit", "unit/result"]
        member = tar.getmember("unit/result")
    assert (member.uid, member.gid, member.mode) == (5, 6, 0o640)


def test_src_applies_to_each_platform(engine: Engine, reports: Path, tmp_path: Path) -> None:
    build(engine, reports, "--platform=linux/amd64,linux/arm64", f"-otype=local,dest={tmp_path}/out,src=/app/reports")
    assert sorted(path.parts[-3] for path in tmp_path.glob("out/*/unit/result")) == ["linux_amd64", "linux_arm64"]
    assert not list(tmp_path.glob("out/**/.npmrc"))


@pytest.mark.parametrize(
    ("attribute", "error"),
    [
        ("src=/missing", "src=/missing: no such file or directory"),
        ("src=/app/.npmrc", "src=/app/.npmrc: not a directory"),
        ("src=", "empty value for src"),
        ("only=hidden", 'unknown attribute "only" of the output type=local'),
        ("mode=bogus", 'unsupported output mode "bogus": use copy or delete'),
    ],
)
def test_an_output_with_a_wrong_attribute_gets_no_files(
    engine: Engine, reports: Path, tmp_path: Path, attribute: str, error: str
) -> None:
    done = engine.cli("build", f"-otype=local,dest={tmp_path}/out,{attribute}", str(reports), check=False)
    assert done.returncode == 1
    assert error in done.stderr
    assert not list(tmp_path.glob("out/*"))


def test_ignored_attributes_and_arguments_are_named_without_their_values(engine: Engine, tmp_path: Path) -> None:
    context = write(tmp_path / "context", {"Dockerfile": "FROM scratch\nARG BUILDKIT_VERSION\nCOPY Dockerfile /\n"})
    usual = ("--build-arg=BUILDKIT_VERSION=1", "--build-arg=BUILDKIT_INLINE_CACHE=1", "--annotation=a=b", "-tusual")
    outputs = ("-otype=image", f"-otype=local,dest={tmp_path}/out", f"-otype=oci,dest={tmp_path}/oci.tar")
    cache = f"--cache-to=type=local,dest={tmp_path}/cache,mode=max"
    assert "no effect" not in build(engine, context, *usual, *outputs, cache)
    unknown = ("--build-arg=BUILDKIT_NEW=hidden", "-otype=image,colour=hidden", f"{cache},pass=hidden")
    output = build(engine, context, *unknown)
    assert "The build argument BUILDKIT_NEW has no effect" in output
    assert 'The attribute "colour" has no effect on an output with type=image' in output
    assert 'The attribute "pass" has no effect on a cache with type=local' in output
    assert "hidden" not in output


def test_an_owner_with_an_empty_group_gets_its_own(engine: Engine, tmp_path: Path) -> None:
    steps = "RUN echo app:x:1000:1001::/:/bin/sh >> /etc/passwd\nCOPY --chown=7: f /a\nCOPY --chown=app: f /b"
    build(engine, write(tmp_path, {"Dockerfile": f"FROM busybox\n{steps}\n", "f": ""}), "-towners")
    assert engine.out("run", "--rm", "owners", "stat", "-c", "%u:%g", "/a", "/b").split() == ["7:7", "1000:1001"]


def test_triggers_and_settings_of_a_base_can_be_dropped(engine: Engine, tmp_path: Path) -> None:
    base = "FROM busybox\nENV A=1 B=2\nUSER 5\nONBUILD ENV TRIGGERED=1\n"
    build(engine, write(tmp_path, {"Dockerfile": base}), "-twith-trigger")

    def settings(dockerfile: str, *options: str) -> tuple[str, list[str]]:
        build(engine, write(tmp_path, {"Dockerfile": dockerfile}), "-tderived", *options)
        config = engine.json("/images/derived/json")["Config"]
        return config.get("User", ""), [variable for variable in config["Env"] if not variable.startswith("PATH=")]

    assert settings("FROM with-trigger\n") == ("5", ["A=1", "B=2", "TRIGGERED=1"])
    assert settings("FROM with-trigger\n", "--build-arg=BUILDKIT_DISABLE_ONBUILD=1") == ("5", ["A=1", "B=2"])
    labs = "# syntax=docker/dockerfile:1.29-labs\nFROM --reset=user,onbuild with-trigger\nENV --unset A\n"
    assert settings(labs) == ("", ["B=2"])


def test_a_later_version_of_the_language_is_not_answered_by_the_engine(engine: Engine, tmp_path: Path) -> None:
    """The image with that name runs as the frontend. This one only says that it does."""
    frontend = 'FROM busybox\nENTRYPOINT ["sh", "-c", "echo the real frontend >&2; exit 7"]\n'
    build(engine, write(tmp_path, {"Dockerfile": frontend}), "-tdocker/dockerfile:1.99")
    write(tmp_path, {"Dockerfile": "# syntax=docker/dockerfile:1.99\nFROM scratch\n"})
    assert "ended without a result: exit code: 7" in build(engine, tmp_path, check=False)
    assert "v0.35.0" in engine.out("buildx", "inspect")


def test_the_history_shows_a_running_build(engine: Engine, tmp_path: Path) -> None:
    write(tmp_path, {"Dockerfile": "FROM busybox\nRUN sleep 600\n"})

    def running() -> list[str]:
        records = map(json.loads, engine.out("buildx", "history", "ls", "--format=json").splitlines())
        return [record["ref"].rpartition("/")[2] for record in records if record["status"] == "Running"]

    with subprocess.Popen([tool("docker"), "buildx", "build", "-q", tmp_path], env=engine.environment) as client:
        try:
            (reference,) = engine.wait_for(running)
            assert "(running)" in engine.out("buildx", "history", "inspect", reference)
        finally:
            client.terminate()
    engine.wait_for(lambda: not running())
