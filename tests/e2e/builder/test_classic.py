"""`docker build` with Docker's classic protocol, `POST /build`: the CLI with DOCKER_BUILDKIT=0, docker-py, and other
clients."""

import io
import json
import os
import subprocess
import tarfile
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import docker
import pytest
from docker.errors import BuildError

from engine.planning.builder.cache_policy import ID_LENGTH
from tests.deadlines import DEADLINE_S, PATIENCE
from tests.support.builds.classic import build, write
from tests.support.engine import Engine
from tests.support.servers.registry import old_cli

pytestmark = pytest.mark.root


@pytest.fixture
def client(engine: Engine) -> Iterator[docker.DockerClient]:
    client = docker.DockerClient(base_url=engine.host, timeout=60)
    yield client
    client.close()


def context(files: Mapping[str, str]) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, text in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.uid = len(text.encode()), 1000
            tar.addfile(entry, io.BytesIO(text.encode()))
    return out.getvalue()


def post(engine: Engine, files: Mapping[str, str], query: str = "") -> tuple[int, list[dict[str, Any]]]:
    status, body = engine.request("POST", f"/build?{query}", context(files))
    return status, [json.loads(line) for line in body.splitlines() if line.strip()]


@pytest.mark.slow
def test_an_image_is_built_run_and_then_cached(engine: Engine, tmp_path: Path) -> None:
    """Steps are reported in order, and the same build again runs none."""
    dockerfile = """FROM busybox
ARG who=nobody
WORKDIR /app
COPY . .
RUN echo "for $who" > made && ls > list
CMD ["cat", "made", "list"]
"""
    write(tmp_path, {"Dockerfile": dockerfile, "a": "1", ".dockerignore": "Dockerfile\n.dockerignore\n"})
    first = build(engine, tmp_path, "-t", "web", "--build-arg", "who=you").stdout
    assert "Step 5/6 : RUN echo" in first
    assert "Using cache" not in first
    assert "Successfully tagged web:latest" in first
    assert engine.out("run", "--rm", "web") == "for you\na\nlist\nmade"
    image = engine.out("images", "-q", "web")
    again = build(engine, tmp_path, "-t", "web", "--build-arg", "who=you").stdout
    assert again.count("Using cache") >= 3
    assert engine.out("images", "-q", "web") == image
    other = build(engine, tmp_path, "-t", "web", "--build-arg", "who=me").stdout
    assert "for me" in engine.out("run", "--rm", "web")
    assert other.count("Using cache") < again.count("Using cache")


def test_the_cache_depends_on_file_contents_and_not_on_timestamps(engine: Engine, tmp_path: Path) -> None:
    """A rewritten file with the same content is the same file."""
    write(tmp_path, {"Dockerfile": "FROM busybox\nCOPY f g /\nRUN true", "f": "same", "g": "old"})
    build(engine, tmp_path)
    write(tmp_path, {"f": "same"})
    assert build(engine, tmp_path).stdout.count("Using cache") == 2
    write(tmp_path, {"g": "new"})
    assert "Using cache" not in build(engine, tmp_path).stdout
    assert "Using cache" not in build(engine, tmp_path, "--no-cache").stdout


def test_stages_copy_from_each_other(engine: Engine, tmp_path: Path) -> None:
    """Stages after the target are not built."""
    dockerfile = """FROM busybox AS make
RUN echo program > /out && chmod 700 /out
FROM scratch AS last
COPY --from=make /out /bin/program
COPY --from=busybox /bin/busybox /bin/cat
ENTRYPOINT ["/bin/cat", "/bin/program"]
FROM busybox AS broken
RUN false
"""
    write(tmp_path, {"Dockerfile": dockerfile})
    assert "Step 6/6 : ENTRYPOINT" in build(engine, tmp_path, "-t", "small", "--target", "last").stdout
    assert engine.out("run", "--rm", "small") == "program"
    assert len(engine.json("/images/small/json")["RootFS"]["Layers"]) == 2


def printed(engine: Engine, dockerfile: str, query: str = "") -> str:
    status, output = post(engine, {"Dockerfile": dockerfile}, query)
    assert status == 200, output
    return "".join(line.get("stream") or line.get("error", "") for line in output)


@pytest.mark.parametrize("query", ["", "q=1"])
def test_a_stage_of_tests_guards_the_later_ones(engine: Engine, query: str) -> None:
    """Although nothing is copied from it. A quiet build shows its output if it fails."""
    text = printed(engine, "FROM busybox\nRUN expr 100 + 1; exit 3\nFROM busybox\nRUN exit 4", query)
    assert "\n101\n" in text
    assert text.endswith("non-zero code: 3")
    assert "Step 3/4" not in text


def test_arguments_follow_the_classic_rules(engine: Engine) -> None:
    """ENV wins, an ARG ends with its stage, its line in the history has the default, and typos are named."""
    dockerfile = "FROM busybox AS a\nARG token=none\nFROM a\nENV v=env\nARG v\nRUN echo [$v$token]"
    text = printed(engine, dockerfile, 't=args&buildargs={"v":"arg","token":"s3cret","tokn":"","NO_PROXY":"x"}')
    assert "\n[env]\n" in text
    assert "[Warning] One or more build-args [tokn] were not consumed" in text
    history = engine.out("history", "--no-trunc", "args")
    assert "ARG token=none" in history
    assert "s3cret" not in history


def test_a_step_finds_the_folders_of_volumes(engine: Engine) -> None:
    assert "Successfully built" in printed(engine, "FROM busybox\nVOLUME /data /etc\nRUN chown 7 /data")


def test_triggers_and_repeated_steps_are_reported(engine: Engine) -> None:
    text = printed(engine, "FROM busybox AS a\nONBUILD RUN expr 200 + 2\nFROM a\nFROM a")
    assert text.count("FROM a\n# Executing 1 build trigger\n") == 2
    assert text.count("\n202\n") == 1
    assert "trigger\n ---> Using cache" in text


@pytest.mark.parametrize("dockerfile", [b"FROM 127.0.0.1:1/missing", b"FROM busybox\nEXPOSE x", b"FROM scratch"])
def test_an_instruction_fails_inside_the_stream(client: docker.DockerClient, dockerfile: bytes) -> None:
    """A status other than 200 would be an APIError."""
    with pytest.raises(BuildError) as failed:
        client.images.build(fileobj=io.BytesIO(dockerfile))
    assert dockerfile.decode().splitlines()[-1] in next(iter(failed.value.build_log))["stream"]


def test_an_image_from_another_engine_can_serve_as_cache(engine: Engine, tmp_path: Path) -> None:
    """`docker pull app; docker build --cache-from app` in CI needs no option in the first build."""
    dockerfile = "FROM busybox\nRUN echo made > /a\nFROM busybox\nCOPY --from=0 /a /\nRUN head -c 9 /dev/urandom > /b"
    image = printed(engine, dockerfile, "t=moved&q=1")
    engine.cli("save", "-o", str(tmp_path / "tar"), "moved")
    engine.cli("rmi", "moved")
    engine.post("/build/prune?all=1")
    engine.cli("load", "-i", str(tmp_path / "tar"))
    assert printed(engine, dockerfile, 'q=1&cachefrom=["moved"]') == image


def test_a_step_has_the_cgroup_namespace_of_a_container(engine: Engine) -> None:
    link = "/proc/self/ns/cgroup"
    step, container = (
        printed(engine, f"FROM busybox\nRUN readlink {link}"),
        engine.out("run", "--rm", "busybox", "readlink", link),
    )
    assert "cgroup:[" in step
    assert (os.readlink(link) in step) == (os.readlink(link) == container)


def test_a_command_that_fails_fails_the_build(engine: Engine, client: docker.DockerClient) -> None:
    """The status 200 was already sent, so the exit code is in the stream. Nothing is left."""
    before = engine.out("images", "-qa")
    with pytest.raises(BuildError, match="returned a non-zero code: 3") as failed:
        client.images.build(fileobj=io.BytesIO(b"FROM busybox\nRUN echo seen >&2; exit 3"))
    log = list(failed.value.build_log)
    assert any("seen" in line.get("stream", "") for line in log)
    assert log[-1]["errorDetail"]["code"] == 3
    assert engine.out("images", "-qa") == before
    assert engine.json("/containers/json?all=1") == []


def test_an_invalid_dockerfile_is_refused_before_anything_is_built(engine: Engine) -> None:
    assert post(engine, {"Dockerfile": "FROM busybox\nRUNE true"})[0] == 400
    assert post(engine, {"Dockerfile": ""})[0] == 400
    assert post(engine, {"Dockerfile": "FROM busybox"}, "buildargs=nonsense")[0] == 400
    assert post(engine, {"Dockerfile": "FROM busybox"}, "t=UPPER")[0] == 400
    status, output = post(engine, {"Dockerfile": "FROM busybox"}, "remote=x")
    assert (status, output[0]["message"]) == (400, "remoteURL (x) could not be recognized as URL")
    status, output = post(engine, {"other": "FROM busybox"})
    assert status == 500
    assert output[0]["message"] == "Cannot locate specified Dockerfile: Dockerfile"


def test_the_error_for_a_missing_file_names_the_file(engine: Engine) -> None:
    status, output = post(engine, {"Dockerfile": "FROM busybox\nCOPY nothing /"})
    assert status == 200
    assert "nothing" in output[-1]["error"]
    assert "not found" in output[-1]["error"]


def test_no_link_of_a_context_leads_to_the_host(engine: Engine, tmp_path: Path) -> None:
    """This also applies to copies through links of the image."""
    (tmp_path / "secret").write_text("of the host")
    write(tmp_path / "context", {"Dockerfile": f"""FROM busybox
RUN ln -s {tmp_path} /out && ln -s ../../../../.. /up
COPY f /out/planted
COPY f /up/planted
"""})  # fmt: skip
    write(tmp_path / "context", {"f": "f"})
    (tmp_path / "context/link").symlink_to(tmp_path / "secret")
    build(engine, tmp_path / "context", "-t", "links")
    assert not (tmp_path / "planted").exists()
    assert engine.out("run", "--rm", "links", "cat", f"{tmp_path}/planted", "/planted") == "ff"
    write(tmp_path / "context", {"Dockerfile": "FROM busybox\nCOPY link /"})
    assert '"/link": not found' in build(engine, tmp_path / "context", check=False).stderr


def test_a_client_that_leaves_ends_its_build(engine: Engine) -> None:
    """And the process of its step."""
    body = context({"Dockerfile": "FROM busybox\nRUN sleep 987"})
    builder = threading.Thread(target=lambda: engine.request("POST", "/build?buildid=one", body), daemon=True)
    builder.start()
    engine.wait_for(lambda: "sleep 987" in subprocess.run(["ps", "ax"], capture_output=True, text=True).stdout)
    assert engine.request("POST", "/build/cancel?id=one")[0] == 200
    builder.join(DEADLINE_S)
    assert not builder.is_alive()
    engine.wait_for(lambda: "sleep 987" not in subprocess.run(["ps", "ax"], capture_output=True, text=True).stdout)
    engine.wait_for(lambda: engine.json("/networks/bridge")["Containers"] == {})


def test_two_builds_share_a_step(engine: Engine) -> None:
    """Equal steps at the same time run once."""
    files = {"Dockerfile": 'FROM busybox\nRUN cat /proc/sys/kernel/random/uuid > /id; sleep 1\nCMD ["cat", "/id"]'}
    threads = [threading.Thread(target=post, args=(engine, files, f"t=twin{number}")) for number in range(3)]
    started_at = time.monotonic()
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30 * PATIENCE)
    assert len({engine.out("run", "--rm", f"twin{number}") for number in range(3)}) == 1
    assert time.monotonic() - started_at < 20 * PATIENCE


@pytest.mark.slow
def test_a_build_survives_the_death_of_the_engine(engine: Engine) -> None:
    """The next build uses the completed steps, and nothing else is left."""
    files = {"Dockerfile": "FROM busybox\nRUN echo first > /a\nRUN sleep 876"}
    thread = threading.Thread(target=lambda: _quietly(engine, files), daemon=True)
    thread.start()
    engine.wait_for(lambda: "sleep 876" in subprocess.run(["ps", "ax"], capture_output=True, text=True).stdout)
    engine.kill()
    thread.join(DEADLINE_S)
    engine.start()
    assert "sleep 876" not in subprocess.run(["ps", "ax"], capture_output=True, text=True).stdout
    assert engine.json("/networks/bridge")["Containers"] == {}
    assert len(list((engine.data_root / "builds").glob("?" * 64))) >= 1
    output = post(engine, {"Dockerfile": "FROM busybox\nRUN echo first > /a\nRUN echo second"})[1]
    assert [line for line in output if "Using cache" in line.get("stream", "")]


def _quietly(engine: Engine, files: Mapping[str, str]) -> None:
    try:
        post(engine, files)
    except Exception:
        return


def test_a_step_whose_program_is_missing_fails_at_once(engine: Engine, tmp_path: Path) -> None:
    """Nothing is waited for that never ran."""
    write(tmp_path, {"Dockerfile": 'FROM busybox\nRUN ["/nope"]\n'})
    begun = time.monotonic()
    failed = build(engine, tmp_path, check=False)
    assert "no such file or directory" in failed.stderr
    assert failed.returncode == 1
    assert time.monotonic() - begun < 8 * PATIENCE


def test_a_program_for_another_platform_gets_a_hint_about_emulators(engine: Engine, tmp_path: Path) -> None:
    dockerfile = 'FROM busybox\nRUN echo garbage > /foreign && chmod +x /foreign\nRUN ["/foreign"]\n'
    write(tmp_path, {"Dockerfile": dockerfile})
    assert "exec format error: a program for another platform" in build(engine, tmp_path, check=False).stderr


def test_a_prune_frees_the_stages_that_are_in_no_image(engine: Engine, tmp_path: Path) -> None:
    stage = "FROM busybox AS tools\nRUN head -c 300000 /dev/zero > /compiler && echo built > /app\n"
    write(tmp_path, {"Dockerfile": f"{stage}FROM busybox\nCOPY --from=tools /app /app"})
    build(engine, tmp_path, "-t", "small")
    assert engine.post("/build/prune")["SpaceReclaimed"] >= 300_000
    assert not any("/compiler" in row["Description"] for row in engine.json("/v1.47/system/df")["BuildCache"])
    build(engine, tmp_path, "-t", "again")
    assert [engine.out("run", "--rm", image, "cat", "/app") for image in ("small", "again")] == ["built", "built"]


def test_the_cache_is_listed_and_pruned(engine: Engine, tmp_path: Path) -> None:
    """Results used by images are kept unless `--all` is given; images are not affected."""
    write(tmp_path, {"Dockerfile": "FROM busybox\nRUN head -c 100000 /dev/zero > /kept", "f": ""})
    build(engine, tmp_path, "-t", "kept")
    write(tmp_path, {"Dockerfile": "FROM busybox\nRUN head -c 50000 /dev/zero > /loose"})
    build(engine, tmp_path, "-t", "loose")
    engine.cli("rmi", "loose")
    rows = {row["Description"]: row for row in engine.json("/v1.47/system/df")["BuildCache"]}
    kept_record, loose = (next(row for name, row in rows.items() if word in name) for word in ("/kept", "/loose"))
    assert (kept_record["Shared"], loose["Shared"]) == (True, False)
    assert (kept_record["Size"], loose["Size"]) == (0, 0), "their files count for the image, and for undo"
    engine.post("/undo/forget?all=1")
    engine.wait_for(lambda: engine.json("/system/df")["BuildCacheUsage"].get("Reclaimable", 0) >= 50_000)
    assert engine.post('/build/prune?filters={"label":["keep"]}')["CachesDeleted"] == []
    pruned = engine.post('/build/prune?filters={"label!":["keep"]}')
    assert loose["ID"] in pruned["CachesDeleted"]
    assert kept_record["ID"] not in pruned["CachesDeleted"]
    assert pruned["SpaceReclaimed"] >= 50_000
    assert "Using cache" not in build(engine, tmp_path).stdout
    engine.post("/build/prune?all=1")
    left = {row["Description"] for row in engine.json("/v1.47/system/df")["BuildCache"]}
    assert left <= {"image that a later build has replaced"}, "those of earlier tests stay for a day"
    assert [path.name for path in (engine.data_root / "builds").glob("?" * 64)] == []
    assert engine.out("run", "--rm", "kept", "wc", "-c", "/kept") == "100000 /kept"


@pytest.mark.slow
def test_a_rebuilt_result_replaces_the_old_one(engine: Engine, tmp_path: Path) -> None:
    """Repeated builds with `--no-cache` do not fill the disk."""
    write(tmp_path, {"Dockerfile": "FROM busybox\nRUN cat /proc/sys/kernel/random/uuid > /id\nRUN cat /id > /copy"})
    build(engine, tmp_path, "-t", "anew")
    before = len(list((engine.data_root / "builds").glob("?" * 64)))
    for _ in range(3):
        build(engine, tmp_path, "--no-cache", "-t", "anew")
    first, second = engine.out("run", "--rm", "anew", "cat", "/id", "/copy").split()
    assert first == second
    engine.wait_for(lambda: len(list((engine.data_root / "builds").glob("?" * 64))) <= before)


@pytest.mark.slow
def test_an_older_cli_builds_with_buildkit(engine: Engine, tmp_path: Path) -> None:
    """Debian 12's, which has BuildKit's client inside and sends `version=2`."""
    write(
        tmp_path,
        {"Dockerfile": "FROM busybox\nCOPY f /f\nRUN --mount=type=secret,id=s cat /run/secrets/s > /g\n", "f": "text"},
    )
    (tmp_path / "s").write_text("12345")

    def build_by(*arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [old_cli(), "build", "--progress=plain", *arguments, str(tmp_path)], capture_output=True,
            text=True, env={**engine.environment, "DOCKER_BUILDKIT": "1"}, timeout=60, check=False,
        )  # fmt: skip

    done = build_by("-t", "older", "--secret", f"id=s,src={tmp_path / 's'}")
    assert done.returncode == 0, done.stderr
    assert "COPY f /f" in done.stderr
    assert "exporting to image" in done.stderr
    assert engine.out("run", "--rm", "older", "cat", "/f", "/g") == "text12345"
    quiet = build_by("-q", "--iidfile", str(tmp_path / "id"), "--secret", f"id=s,src={tmp_path / 's'}")
    assert quiet.stdout.split() == (tmp_path / "id").read_text().split() != [], quiet.stderr
    assert engine.out("run", "--rm", quiet.stdout.strip(), "cat", "/f") == "text"
    write(tmp_path, {"Dockerfile": "FROM busybox\nRUN echo seen; exit 3\n"})
    failed = build_by()
    assert failed.returncode
    assert "exit code: 3" in failed.stderr
    assert "seen" in failed.stderr


def test_squash_is_refused(engine: Engine) -> None:
    assert post(engine, {"Dockerfile": "FROM busybox"}, "squash=1")[0] == 400


def test_isolation_of_windows_is_refused(engine: Engine) -> None:
    status, answer = engine.request("POST", "/build?isolation=hyperv", b"")
    assert status == 400
    assert b"unsupported isolation" in answer


@pytest.mark.parametrize("others", [{}, {"Dockerfile.dockerignore": "*.log"}])
def test_an_ignore_file_that_the_client_has_misread_fails_the_build(
    engine: Engine, tmp_path: Path, others: dict[str, str]
) -> None:
    files = {"Dockerfile": "FROM busybox\nCOPY . /app", ".env": "secret", ".dockerignore": "*.log\r.env\r", **others}
    failed = build(engine, write(tmp_path, files), "-t", "leaking", check=False)
    assert ".dockerignore: line 1 has a carriage return" in failed.stderr
    assert not engine.out("images", "-q", "leaking")


def test_a_replaced_image_that_is_loaded_is_no_longer_build_cache(engine: Engine, tmp_path: Path) -> None:
    def cached_ids() -> set[str]:
        return {record["ID"] for record in engine.json("/v1.47/system/df")["BuildCache"]}

    build(engine, write(tmp_path / "first", {"Dockerfile": "FROM busybox\nRUN echo kept > /f"}), "-t", "rebuilt")
    image_id = engine.json("/images/rebuilt/json")["Id"]
    build(engine, write(tmp_path / "second", {"Dockerfile": "FROM busybox\nRUN echo other > /f"}), "-t", "rebuilt")
    record_id = image_id.removeprefix("sha256:")[:ID_LENGTH]
    assert record_id in cached_ids()
    engine.cli("save", "-o", str(tmp_path / "saved"), image_id)
    engine.cli("load", "-i", str(tmp_path / "saved"))
    assert record_id not in cached_ids()
    engine.post(f"/build/prune?all=1&min-free-space={1 << 60}")
    assert engine.out("run", "--rm", image_id, "cat", "/f") == "kept"
