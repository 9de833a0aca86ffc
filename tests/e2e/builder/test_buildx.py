"""`docker build` with buildx and BuildKit's protocol, and `docker compose up --build`."""

import io
import json
import os
import re
import socket
import subprocess
import tarfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.deadlines import DEADLINE_S
from tests.support.builds.buildx import build
from tests.support.builds.classic import build as classic_build
from tests.support.builds.classic import write
from tests.support.clients.buildx import bake, install_buildx
from tests.support.engine import Engine
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import running_registry, tool

pytestmark = [pytest.mark.root, pytest.mark.core]


@pytest.fixture(autouse=True)
def buildx(engine: Engine) -> None:
    install_buildx(engine)


def test_an_image_is_built_and_then_cached(engine: Engine, tmp_path: Path) -> None:
    """The progress names every step; the second build runs none."""
    write(tmp_path, {"Dockerfile": """# syntax=docker/dockerfile:1
FROM busybox AS first
ARG who
COPY a /a
RUN echo "for $who" >> /a
FROM busybox
COPY --from=first /a /
CMD ["cat", "/a"]
""", "a": "text\n"})  # fmt: skip
    output = build(engine, tmp_path, "-t", "web", "--build-arg", "who=you")
    for message in ("[internal] load build definition from Dockerfile", "[internal] load build context",
                  "[first 3/3] RUN echo", "exporting to image", "naming to docker.io/library/web"):  # fmt: skip
        assert message in output
    assert engine.out("run", "--rm", "web") == "text\nfor you"
    image = engine.out("images", "-q", "web")
    output = build(engine, tmp_path, "-t", "web", "--build-arg", "who=you")
    assert output.count("CACHED") == 3
    assert engine.out("images", "-q", "web") == image
    write(tmp_path, {"a": "other\n"})
    assert "CACHED" not in build(engine, tmp_path, "-t", "web", "--build-arg", "who=you")
    assert engine.out("run", "--rm", "web") == "other\nfor you"


@pytest.mark.slow
def test_a_dockerfile_and_its_ignore_file_are_read_again_at_equal_size_and_time(engine: Engine, tmp_path: Path) -> None:
    """Folders from `git archive` or Nix have such files, and buildx gives equally named ones the same key."""
    for number, ignored, copied in ((1, "a", "b"), (2, "b", "a")):
        files = {
            "Dockerfile": f"FROM scratch\nCOPY . /{number}",
            ".dockerignore": f"*\n!{copied}",
            ignored: "",
            copied: "",
        }
        folder = write(tmp_path / f"variant{number}" / "project", files)
        for name in files:
            os.utime(folder / name, (1, 1))
        build(engine, folder, "-o", str(tmp_path / "out"))
    assert sorted(path.relative_to(tmp_path / "out").as_posix() for path in tmp_path.glob("out/*/*")) == ["1/b", "2/a"]


@pytest.mark.slow
def test_a_failure_shows_its_line(engine: Engine, tmp_path: Path) -> None:
    """The line of the Dockerfile, for any kind of error."""
    write(tmp_path, {"Dockerfile": "FROM busybox\nRUN echo seen; exit 3\n"})
    output = build(engine, tmp_path, check=False)
    assert "seen" in output
    assert ">>> RUN echo seen; exit 3" in output
    assert 'process "/bin/sh -c echo seen; exit 3" did not complete successfully: exit code: 3' in output
    write(tmp_path, {"Dockerfile": "FROM busybox\nCOPY none /\n"})
    output = build(engine, tmp_path, check=False)
    assert '"/none": not found' in output
    assert ">>> COPY none /" in output
    write(tmp_path, {"Dockerfile": "FROM busybox\nRUNE true\n"})
    output = build(engine, tmp_path, check=False)
    assert ">>> RUNE true" in output
    assert "unknown instruction: RUNE" in output


@pytest.mark.slow
def test_the_end_of_clipped_output_is_shown(engine: Engine, tmp_path: Path) -> None:
    script = "yes $(seq 500) | head -c 3000000; echo the real $((1+1)) >&2; seq 50000; exit 1"
    write(tmp_path, {"Dockerfile": f"FROM busybox\nRUN {script}"})
    output = build(engine, tmp_path, check=False).partition("output clipped")[2]
    assert " 50000\n" in output
    assert "the real 2" in output


@pytest.mark.slow
@pytest.mark.parametrize(
    "dockerfile",
    [
        "FROM busybox\nCOPY --link --chown=nobody Dockerfile /",
        "FROM busybox\nADD --link --chown=1:nogroup Dockerfile /",
        "FROM scratch\nCOPY --chown=app:app Dockerfile /",
    ],
)
def test_an_owner_that_cannot_be_looked_up_is_refused(engine: Engine, tmp_path: Path, dockerfile: str) -> None:
    assert "use a numeric id" in build(engine, write(tmp_path, {"Dockerfile": dockerfile}), check=False)


@pytest.mark.slow
def test_a_writable_mount_depends_only_on_the_files_that_it_shows(engine: Engine, tmp_path: Path) -> None:
    dockerfile = """FROM scratch AS build
COPY files /
FROM busybox
RUN --mount=from=build,src=out,dst=/m,rw touch /m/new; cat /m/f /proc/sys/kernel/random/uuid > /result
"""
    results = []
    for visible, other in (("1", "1"), ("1", "22"), ("22", "22")):
        build(
            engine,
            write(tmp_path, {"Dockerfile": dockerfile, "files/out/f": visible, "files/other": other}),
            "-t",
            "rw",
        )
        results.append(engine.out("run", "--rm", "rw", "cat", "/result"))
    assert results[0] == results[1] != results[2]


def test_a_step_has_no_dockerenv_and_read_only_etc_files_except_with_the_classic_builder(
    engine: Engine, tmp_path: Path
) -> None:
    write(tmp_path, {"Dockerfile": "FROM busybox\nRUN ! ls /.dockerenv && ! tee /etc/hosts && ! tee /etc/resolv.conf"})
    build(engine, tmp_path)
    classic_build(engine, write(tmp_path, {"Dockerfile": "FROM busybox\nRUN ls /.dockerenv && echo >> /etc/hosts"}))


@pytest.mark.slow
def test_secrets_are_available_to_a_step_and_never_stored(engine: Engine, tmp_path: Path) -> None:
    """Neither in the image nor in any file of the engine."""
    write(tmp_path, {"Dockerfile": """FROM busybox
RUN --mount=type=secret,id=word,mode=0440,uid=7 wc -c /run/secrets/word && stat -c %u:%a /run/secrets/word
RUN --mount=type=secret,id=word,env=WORD test ${#WORD} = 10
RUN --mount=type=secret,id=none test ! -e /run/secrets/none
"""})  # fmt: skip
    (tmp_path.parent / "word").write_text("shibboleth")
    output = build(engine, tmp_path, "-t", "kept", "--secret", f"id=word,src={tmp_path.parent / 'word'}")
    assert "10 /run/secrets/word" in output
    assert "7:440" in output
    assert engine.cli("run", "--rm", "kept", "ls", "/run/secrets", check=False).returncode
    matches = subprocess.run(["grep", "-rl", "shibboleth", str(engine.root)], capture_output=True, text=True)
    assert matches.stdout == ""
    output = build(engine, tmp_path, "--secret", "id=other,env=HOME", "--no-cache", check=False)
    assert "WORD" in output
    assert "ERROR" in output


@pytest.mark.slow
def test_an_ssh_agent_answers_a_step(engine: Engine, tmp_path: Path) -> None:
    """The client connects to its agent when a process does."""
    # busybox can write to a socket only with its syslog client. The CLI accepts only an agent's protocol, so the agent
    # gets a connection but no data.
    write(tmp_path, {"Dockerfile": "FROM busybox\nRUN --mount=type=ssh,target=/dev/log logger ask\n"})
    path = tmp_path.parent / "agent"
    requests: list[bytes] = []
    with socket.socket(socket.AF_UNIX) as agent:
        agent.bind(str(path))
        agent.listen()

        def answer() -> None:
            while True:
                try:
                    client, _ = agent.accept()
                except OSError:
                    return
                with client:
                    requests.append(client.recv(100))

        threading.Thread(target=answer, daemon=True).start()
        build(engine, tmp_path, "--ssh", f"default={path}")
        engine.wait_for(lambda: requests)
        agent.shutdown(socket.SHUT_RDWR)
    write(tmp_path, {"Dockerfile": "FROM busybox\nRUN --mount=type=ssh,required true\n"})
    assert "no SSH key" in build(engine, tmp_path, "--no-cache", check=False)


@pytest.mark.slow
def test_cache_mounts_outlive_builds_and_are_in_no_image(engine: Engine, tmp_path: Path) -> None:
    for number in (1, 2):
        write(tmp_path, {"Dockerfile": f"""FROM busybox
RUN --mount=type=cache,target=/cache echo {number} >> /cache/f && cat /cache/f > /seen
"""})  # fmt: skip
        build(engine, tmp_path, "-t", "caching")
    assert engine.out("run", "--rm", "caching", "cat", "/seen") == "1\n2"
    build(engine, tmp_path, "-t", "caching", "--no-cache")
    assert engine.out("run", "--rm", "caching", "cat", "/seen") == "2", "the mount begins anew, as in BuildKit"
    assert engine.cli("run", "--rm", "caching", "ls", "/cache", check=False).returncode


@pytest.mark.slow
def test_writes_to_bind_mounts_are_discarded_after_the_step(engine: Engine, tmp_path: Path) -> None:
    """Files written to a bind mount are lost after the step."""
    write(tmp_path, {"f": "1", "Dockerfile": """FROM busybox AS other
RUN mkdir /d && echo 2 > /d/f
FROM busybox
RUN --mount=type=bind,target=/context,rw --mount=type=bind,from=other,source=/d,target=/other \
    cat /context/f /other/f > /seen && echo 3 > /context/f && ! echo 4 > /other/f
RUN --mount=type=bind,target=/context --mount=from=scratch,target=/empty cat /context/f >> /seen; ls -A /empty >> /seen
"""})  # fmt: skip
    build(engine, tmp_path, "-t", "mounts")
    assert engine.out("run", "--rm", "mounts", "cat", "/seen") == "12\n1"


@pytest.mark.slow
def test_absolute_links_in_the_source_of_a_mount_lead_into_its_stage(engine: Engine, tmp_path: Path) -> None:
    write(tmp_path, {"Dockerfile": """FROM busybox AS other
RUN mkdir /v1 && echo 1 > /v1/f && ln -s /v1 /current
FROM busybox
RUN --mount=from=other,source=/current,target=/d,rw --mount=from=other,source=/current/f,target=/f cat /d/f /f > /seen
"""})  # fmt: skip
    build(engine, tmp_path, "-t", "mounts")
    assert engine.out("run", "--rm", "mounts", "cat", "/seen") == "1\n1"


@pytest.mark.slow
def test_a_step_can_run_programs_in_a_tmpfs_mount(engine: Engine, tmp_path: Path) -> None:
    """Installers and `go test` run what they have written to /tmp."""
    step = "RUN --mount=type=tmpfs,target=/tmp cp /bin/busybox /tmp/echo && /tmp/echo ran > /seen"
    write(tmp_path, {"Dockerfile": f"FROM busybox\n{step}\n"})
    build(engine, tmp_path, "-t", "mounts")
    assert engine.out("run", "--rm", "mounts", "cat", "/seen") == "ran"


@pytest.mark.slow
def test_build_results_can_be_exported_to_the_client(engine: Engine, tmp_path: Path) -> None:
    """Files, a tar, and the image's id."""
    context = write(tmp_path / "context", {"Dockerfile": """FROM busybox AS make
RUN mkdir -p /out/d && echo made > /out/d/f && ln -s d/f /out/link && ln /out/d/f /out/second
FROM scratch
COPY --from=make /out /
"""})  # fmt: skip
    build(engine, context, "-o", str(tmp_path / "files"))
    assert (tmp_path / "files/d/f").read_text() == (tmp_path / "files/link").read_text() == "made\n"
    build(engine, context, "-o", f"type=tar,dest={tmp_path / 'tar'}")
    with tarfile.open(tmp_path / "tar") as tar:
        assert sorted(name.strip("./") for name in tar.getnames()) == ["d", "d/f", "link", "second"]
    build(engine, context, "-t", "ids", "--iidfile", str(tmp_path / "id"), "--metadata-file", str(tmp_path / "meta"))
    image = engine.json("/images/ids/json")["Id"]
    assert (tmp_path / "id").read_text() == image
    assert json.loads((tmp_path / "meta").read_text())["image.name"] == "docker.io/library/ids:latest"


@pytest.mark.slow
def test_only_the_changed_files_of_a_context_are_sent(engine: Engine, tmp_path: Path) -> None:
    """Added, changed and removed files, and the files that `.dockerignore` excludes."""
    write(tmp_path, {"Dockerfile": "FROM busybox\nCOPY . /c\nCMD find /c -type f | sort | xargs grep -H .",
                     ".dockerignore": "*.log\n!keep.log\nDockerfile\n.dockerignore", "a": "1", "d/b": "2", "x.log": "3",
                     "keep.log": "4"})  # fmt: skip
    build(engine, tmp_path, "-t", "changing")
    assert engine.out("run", "--rm", "changing").split() == ["/c/a:1", "/c/d/b:2", "/c/keep.log:4"]
    (tmp_path / "a").unlink()
    write(tmp_path, {"d/b": "5", "d/e": "6"})
    build(engine, tmp_path, "-t", "changing")
    assert engine.out("run", "--rm", "changing").split() == ["/c/d/b:5", "/c/d/e:6", "/c/keep.log:4"]


def test_a_release_with_fixed_times_is_not_taken_for_the_previous_one(engine: Engine, tmp_path: Path) -> None:
    for version in ("1.0.1", "1.0.2", "1.0.2"):
        write(tmp_path, {"Dockerfile": "FROM busybox\nCOPY version /", "version": version})
        os.utime(tmp_path / "version", (315_532_800, 315_532_800))
        output = build(engine, tmp_path, "-t", "release")
        assert engine.out("run", "--rm", "release", "cat", "/version") == version
    assert re.search(r"COPY version /\n#\d+ CACHED", output), output


@pytest.mark.parametrize("path", [".dockerignore", "Dockerfile.dockerignore", "named/.dockerignore"])
def test_an_ignore_file_with_a_line_in_utf16_fails_the_build(engine: Engine, tmp_path: Path, path: str) -> None:
    dockerfile = "FROM scratch\nCOPY . /\nCOPY --from=named . /"
    context = write(tmp_path / "context", {"Dockerfile": dockerfile, ".env": "secret", "named/.env": "secret"})
    (context / path).write_bytes(b"*.log\n" + ".env\r\n".encode("utf-16-le"))
    options = (f"--build-context=named={context}/named", f"--output={tmp_path}/out")
    assert f"{Path(path).name}: line 2 has a NUL byte" in build(engine, context, *options, check=False)
    assert not (tmp_path / "out/.env").exists()


@pytest.mark.slow
def test_a_line_of_dockerignore_that_is_not_utf8_matches_by_its_bytes(engine: Engine, tmp_path: Path) -> None:
    copied = set(map(os.fsdecode, (b"M\xf6ller", "M\ufffdller".encode(), b"a.key")))
    names = copied.union(map(os.fsdecode, (b"M\xfcller", b"\xe4.key")))
    context = write(tmp_path / "context", {"Dockerfile": "FROM scratch\nCOPY . /", **dict.fromkeys(names, "")})
    (context / ".dockerignore").write_bytes(b"M\xfcller\n\xe4*.key\nDockerfile\n.dockerignore\n")
    build(engine, context, "-o", str(tmp_path / "out"))
    assert set(os.listdir(tmp_path / "out")) == copied

    archive = subprocess.check_output(["tar", "-C", context, "-c", "."])
    status, body = engine.request("POST", "/build?version=2&t=uploaded", archive)
    assert (status, b'"error"' in body) == (200, False), body
    exported = engine.request("GET", f"/containers/{engine.out('create', 'uploaded', 'none')}/export")[1]
    with tarfile.open(fileobj=io.BytesIO(exported)) as tar:
        assert set(tar.getnames()).intersection(names) == copied


@pytest.mark.slow
def test_compose_builds_what_it_runs(engine: Engine, tmp_path: Path) -> None:
    write(tmp_path, {"Dockerfile": "FROM busybox\nARG word\nRUN echo $word > /word\nCMD cat /word", "compose.yaml": """
services:
  web:
    build:
      context: .
      args: {word: composed}
"""})  # fmt: skip
    done = engine.cli("compose", "--project-directory", str(tmp_path), "up", "--build", check=False)
    if "requires buildx" in done.stderr:
        pytest.skip("this Compose does not accept this buildx, which may not know its own version")
    assert "composed" in done.stdout + done.stderr
    engine.cli("compose", "--project-directory", str(tmp_path), "down")


def test_a_client_that_leaves_ends_its_build(engine: Engine, tmp_path: Path) -> None:
    write(tmp_path, {"Dockerfile": "FROM busybox\nRUN sleep 765"})

    def sleeps() -> bool:
        return "sleep 765" in subprocess.run(["ps", "ax"], capture_output=True, text=True).stdout

    command = [tool("docker"), "build", str(tmp_path)]
    client = subprocess.Popen(command, env=engine.environment, stderr=subprocess.DEVNULL)
    engine.wait_for(sleeps)
    client.kill()
    client.wait()
    engine.wait_for(lambda: not sleeps())
    engine.wait_for(lambda: engine.json("/networks/bridge")["Containers"] == {})


@pytest.mark.slow
def test_replay_says_why_a_step_was_done_again(engine: Engine, tmp_path: Path) -> None:
    """With the names of the changed files."""
    write(tmp_path, {
        "Dockerfile": "FROM busybox\nARG who=me\nCOPY src /src\nRUN cat /src/* > /all\nRUN true\n",
        "src/one": "1\n", "src/two": "2\n", "other": "",
    })  # fmt: skip

    def why(*question: str) -> dict[str, str]:
        done = engine.replay("why-rebuilt", "--json", *question)
        assert done.returncode == 0, done.stderr
        return {reason["step"]: reason["why"] for reason in json.loads(done.stdout)["done"]}

    build(engine, tmp_path, "-t", "why")
    assert why("why", "COPY") == {"[2/4] COPY src /src": "no earlier build had this step"}
    write(tmp_path, {"src/one": "one\n", "other": "changed"})
    (tmp_path / "src/two").unlink()
    build(engine, tmp_path, "-t", "why")
    assert why() == {
        "[2/4] COPY src /src": "files that it reads have changed: src/one, src/two",
        "[3/4] RUN cat /src/* > /all": "it depends on `[2/4] COPY src /src`, which has changed",
        "[4/4] RUN true": "it depends on `[3/4] RUN cat /src/* > /all`, which has changed",
    }
    build(engine, tmp_path, "-t", "why", "--build-arg", "who=you")
    assert why("why", "cat")["[3/4] RUN cat /src/* > /all"] == "$who has changed"
    build(engine, tmp_path, "-t", "why", "--no-cache")
    assert set(why().values()) == {"--no-cache was given"}
    write(tmp_path, {"Dockerfile": "FROM busybox\nCOPY src /src\nRUN ls\n"})
    build(engine, tmp_path, "-t", "why")
    assert why() == {"[3/3] RUN ls": "the instruction is new; in its place was `RUN cat /src/* > /all`"}


@pytest.mark.slow
def test_a_prune_keeps_what_its_filter_excludes(engine: Engine, tmp_path: Path) -> None:
    write(tmp_path, {"Dockerfile": "FROM busybox\nCOPY f /f\nRUN echo precious > /g\n", "f": "text"})
    build(engine, tmp_path)
    assert "precious" not in engine.out("buildx", "du", "--verbose", "--filter", "type!=regular")
    engine.cli("buildx", "prune", "-af", "--filter", "type!=regular")
    assert "precious" in engine.out("buildx", "du", "--verbose", "--filter", "description~=prec+ious")


@pytest.mark.slow
def test_a_loaded_image_with_an_inline_cache_serves_as_the_build_cache(engine: Engine, tmp_path: Path) -> None:
    """The image is saved, and loaded again after it and the local build cache have been deleted."""
    dockerfile = "FROM busybox\nCOPY f /f\nRUN head -c 9 /dev/urandom > /g\nRUN md5sum /g\n"
    folder = write(tmp_path / "context", {"Dockerfile": dockerfile})
    (folder / "f").write_text("text")
    build(engine, folder, "-t", "carried", "--cache-to", "type=inline")
    checksum = engine.out("run", "--rm", "carried", "md5sum", "/g")
    engine.cli("save", "-o", str(tmp_path / "image.tar"), "carried")
    engine.cli("rmi", "carried")
    engine.post("/build/prune?all=1")
    engine.cli("load", "-i", str(tmp_path / "image.tar"))
    output = build(engine, folder, "-t", "again", "--cache-from", "carried")
    assert output.count("CACHED") == 3
    assert engine.out("run", "--rm", "again", "md5sum", "/g") == checksum
    output = build(engine, folder, "-t", "again", "--cache-from", "no.such.registry/image", "--no-cache")
    assert "ERROR" in output and "CACHED" not in output, "a cache that can not be had is named, and costs its steps"


def test_an_image_is_pushed_as_it_is_built_and_serves_as_a_cache(engine: Engine, tmp_path: Path) -> None:
    folder = write(tmp_path / "context", {"Dockerfile": "FROM busybox\nRUN echo built > /f\n"})
    with standing_in(engine.name), running_registry(tmp_path) as registry:
        name = f"{registry.address}/app:1"
        build(engine, folder, "-t", name, "--push", "--cache-to", "type=inline")
        engine.cli("rmi", name)
        engine.post("/build/prune?all=1")
        assert "CACHED" in build(engine, folder, "--cache-from", name)
        assert engine.out("run", "--rm", name, "cat", "/f") == "built"


@pytest.mark.slow
def test_a_push_without_provenance_has_an_oci_manifest(engine: Engine, tmp_path: Path) -> None:
    folder = write(tmp_path / "context", {"Dockerfile": "FROM busybox\nRUN echo built > /f\n"})
    with standing_in(engine.name), running_registry(tmp_path) as registry:
        name = f"{registry.address}/app:1"
        build(engine, folder, "-t", name, "--push", "--provenance=false")
        descriptor = engine.json(f"/distribution/{name}/json")["Descriptor"]
        assert descriptor["mediaType"] == "application/vnd.oci.image.manifest.v1+json"
        assert descriptor["digest"] in engine.out("push", name), "a later push gives the same digest"


def test_labels_are_sorted_so_that_the_image_stays_the_same(engine: Engine, tmp_path: Path) -> None:
    """The client sends them in a random order. Compose would create its containers again."""
    write(tmp_path, {"Dockerfile": "FROM busybox\nLABEL z=1"})
    build(engine, tmp_path, "-t", "labelled", *(f"--label={name}=1" for name in "abcdefghijk"))
    (config,) = engine.data_root.glob(f"content/**/{engine.json('/images/labelled/json')['Id'][7:]}")
    assert "".join(json.loads(config.read_text())["config"]["Labels"]) == "abcdefghijkz"


@pytest.mark.slow
def test_replay_names_a_step_that_two_builds_have_shared(engine: Engine, tmp_path: Path) -> None:
    targets = {name: {"context": str(tmp_path), "args": {"WHO": name}, "tags": [name]} for name in ("one", "two")}
    dockerfile = "FROM busybox\nCOPY f /\nRUN sleep 0.3\nARG WHO\nRUN true\n"
    for content in ("a", "bb"):
        write(tmp_path, {"Dockerfile": dockerfile, "f": content, "bake.json": json.dumps({"target": targets})})
        bake(engine, tmp_path, *targets)
    for name in targets:
        assert "depends on `[3/4] RUN sleep 0.3`" in engine.replay("why-rebuilt", name, "true").stdout


def test_replay_names_a_prune_and_a_failure(engine: Engine, tmp_path: Path) -> None:
    """The prune also removes what `--link` has merged."""
    write(tmp_path, {"Dockerfile": "FROM busybox\nCOPY --link . /\nRUN --mount=type=secret,id=HOME,required true"})
    build(engine, tmp_path, check=False)
    assert "secret HOME: not found" in engine.replay("why-rebuilt").stdout
    engine.wait_for(lambda: engine.post("/build/prune?all=1") and not any(engine.data_root.glob("builds/*/diff")))
    build(engine, tmp_path, "--secret", "id=HOME,env=PATH")
    copy, run = (step["why"] for step in json.loads(engine.replay("why-rebuilt", "--json").stdout)["done"])
    assert copy.startswith("its result was removed: the build cache was pruned")
    assert run.startswith("it failed or was interrupted")


@pytest.mark.slow
def test_errors_name_the_ignore_file_or_platform_that_hides_a_file_or_an_image(engine: Engine, tmp_path: Path) -> None:
    write(tmp_path, {"Dockerfile": "FROM busybox\nCOPY f /", "f": "", ".dockerignore": "f"})
    assert '"/f": not found (.dockerignore excludes it)' in build(engine, tmp_path, check=False)
    assert "the local image has no linux/s390x" in build(engine, tmp_path, "--platform=linux/s390x", check=False)


@pytest.mark.slow
def test_files_are_hard_linked_only_where_the_source_has_hard_links(engine: Engine, tmp_path: Path) -> None:
    """`gzip` and `cron` refuse files with further names. A running container does not notice a prune."""
    write(tmp_path, {"f": "counted", "pair/x": "", "Dockerfile": """FROM busybox
COPY f /a
COPY f /b
COPY pair /
RUN test ! /a -ef /b && stat -c %h /a > /count
"""})  # fmt: skip
    (tmp_path / "pair/y").hardlink_to(tmp_path / "pair/x")
    build(engine, tmp_path, "-t", "counted")
    assert Path(engine.json("/images/counted/json")["GraphDriver"]["Data"]["UpperDir"]).is_symlink()
    container = engine.out("run", "-d", "counted", "sleep", "1000")
    assert engine.out("exec", container, "stat", "-c", "%h", "/a", "/count", "/x").split() == ["1", "1", "2"]
    engine.cli("builder", "prune", "-af")
    assert engine.out("exec", container, "cat", "/count", "/b") == "1\ncounted"
    engine.cli("rm", "-f", container)


def test_a_linked_copy_is_shown_as_one_step(engine: Engine, tmp_path: Path) -> None:
    install_buildx(engine)
    (tmp_path / "Dockerfile").write_text("FROM busybox\nCOPY --link Dockerfile /\n")
    progress = engine.cli("buildx", "build", "--progress=plain", str(tmp_path)).stderr
    assert "] COPY --link" in progress
    assert "] LINK COPY" not in progress


@pytest.mark.slow
def test_a_cache_mount_with_another_owner_or_source_is_another_mount(engine: Engine, tmp_path: Path) -> None:
    def run(options: str, script: str, seed: str = "") -> None:
        stages = f"FROM busybox AS seed\nRUN mkdir /s && echo {seed} > /s/seed\nFROM busybox\nUSER 1000\n"
        mount = f"--mount=type=cache,id={tmp_path.name},target=/c{options}"
        build(engine, write(tmp_path, {"Dockerfile": f"{stages}RUN {mount} {script}\n"}))

    run("", "! touch /c/kept")
    run(",uid=1000", "touch /c/kept")
    run(",uid=1000", "test -e /c/kept")
    for seed in ("one", "two"):
        run(",from=seed,source=/s", f"grep {seed} /c/seed", seed)


@pytest.mark.slow
def test_concurrent_builds_see_each_other_in_a_shared_cache_mount(engine: Engine, tmp_path: Path) -> None:
    """No step ends before all have started, so none may wait for a slot either."""
    builds = 3

    def meet(number: int) -> None:
        script = f"touch /c/{number}; until test $(ls /c | wc -l) = {builds}; do sleep 0.1; done"
        step = f"RUN --mount=type=cache,id=meeting,target=/c timeout {2 * DEADLINE_S:.0f} sh -c '{script}'"
        build(engine, write(tmp_path / str(number), {"Dockerfile": f"FROM busybox\n{step}\n"}))

    with ThreadPoolExecutor(builds) as pool:
        list(pool.map(meet, range(builds)))


def test_a_wildcard_needs_its_directory_except_with_the_classic_builder(engine: Engine, tmp_path: Path) -> None:
    dockerfile = "FROM scratch\nCOPY --from=busybox /bin/*.jar /\nCOPY Dockerfile optiona[l]/*.jar target/*.jar /app/"
    classic_build(engine, write(tmp_path, {"Dockerfile": dockerfile}))
    assert "lstat /target: no such file or directory" in build(engine, tmp_path, check=False)
    build(engine, write(tmp_path, {"target/app.jar": "code"}))


def test_a_wildcard_needs_its_directory_also_in_the_stages_own_base(engine: Engine, tmp_path: Path) -> None:
    build(engine, write(tmp_path, {"Dockerfile": "FROM busybox\nCOPY --from=busybox /bin/s[h] /bin/*.jar /app/"}))
    write(tmp_path, {"Dockerfile": "FROM busybox\nCOPY --from=busybox /target/*.jar /app/"})
    assert "lstat /target: no such file or directory" in build(engine, tmp_path, check=False)


def test_the_variable_of_a_missing_optional_secret_is_empty(engine: Engine, tmp_path: Path) -> None:
    dockerfile = 'FROM busybox\nRUN --mount=type=secret,id=token,env=TOKEN set -u; test -z "$TOKEN"'
    build(engine, write(tmp_path, {"Dockerfile": dockerfile}))


@pytest.mark.parametrize("network", ["default", "host", "none"])
def test_the_hostname_of_a_step_resolves_to_its_loopback(engine: Engine, tmp_path: Path, network: str) -> None:
    dockerfile = 'FROM busybox\nRUN grep "^127.0.0.1.*$(hostname)" /etc/hosts'
    build(engine, write(tmp_path, {"Dockerfile": dockerfile}), "--network", network)


def test_the_source_of_a_cache_mount_is_a_folder_within_it(engine: Engine, tmp_path: Path) -> None:
    start = """FROM busybox
RUN --mount=type=cache,id=folders,target=/c mkdir /c/inner && touch /c/inner/file && ln -s /etc /c/host
RUN --mount=type=cache,id=folders,target=/c,"""
    build(engine, write(tmp_path, {"Dockerfile": start + "source=/inner test -e /c/file"}))
    for outside in ("/host", "../../diff"):
        write(tmp_path, {"Dockerfile": start + f"source={outside} true"})
        assert "error mounting" in build(engine, tmp_path, check=False)
