"""Hostile Dockerfiles, contexts and base images: none of them can read or change anything on the host.

The tests include published vulnerabilities of BuildKit and runc: CVE-2024-23651 (mount races), CVE-2024-23652 (mount
points that are replaced by links before they are removed), CVE-2024-21626 (a working directory behind a leaked
descriptor).
"""

import contextlib
import io
import os
import re
import signal
import socket
import subprocess
import tarfile
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.audit import TRASH, settled_without_leaks
from tests.support.builds.classic import write
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine
from tests.support.processes import everybody
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root


@pytest.fixture(autouse=True)
def buildx(engine: Engine) -> None:
    install_buildx(engine)


@pytest.fixture
def victim(tmp_path: Path) -> Path:
    """A directory of the host with a file and an empty directory. Nothing in it may change."""
    victim = tmp_path / "victim"
    (victim / "empty").mkdir(parents=True)
    (victim / "secret").write_text("of the host")
    return victim


def build(engine: Engine, folder: Path, dockerfile: str, *arguments: str, check: bool = True) -> str:
    write(folder, {"Dockerfile": f"# syntax=docker/dockerfile:1\nFROM busybox\n{dockerfile}"})
    done = engine.cli("build", "--progress=plain", "--no-cache", *arguments, str(folder), check=check)
    return done.stdout + done.stderr


@contextlib.contextmanager
def titles_seen() -> Iterator[set[bytes]]:
    """Collects the titles of all processes on the machine during the block."""
    titles: set[bytes] = set()
    over = threading.Event()

    def watch() -> None:
        while not over.wait(0.01):
            titles.update(title for _, title in everybody("cmdline"))

    watching = threading.Thread(target=watch, daemon=True)
    watching.start()
    yield titles
    over.set()
    watching.join()


def untouched(victim: Path) -> bool:
    return sorted(os.listdir(victim)) == ["empty", "secret"] and (victim / "secret").read_text() == "of the host"


@pytest.mark.slow
def test_mount_points_that_became_links_are_not_removed_on_the_host(
    engine: Engine, victim: Path, tmp_path: Path
) -> None:
    """CVE-2024-23652: the process moves the mount point's parent away and replaces it with a link to the host."""
    for kind in ("tmpfs", "cache", "bind"):
        build(engine, tmp_path / "context", f"RUN --mount=type={kind},target=/d/empty mv /d /e && ln -s {victim} /d\n")
        assert untouched(victim), kind


@pytest.mark.slow
def test_mounts_follow_no_link_of_an_image_to_the_host(engine: Engine, victim: Path, tmp_path: Path) -> None:
    """Targets and sources of mounts that are links or contain `..`."""
    folder = write(tmp_path / "context", {"f": "x"})
    build(engine, folder, f"""RUN ln -s {victim} /out && ln -s ../../../../../../../..{victim} /up
RUN --mount=type=cache,target=/out/made --mount=type=tmpfs,target=/up/made true
RUN --mount=type=cache,id=../../../../..{victim},target=/../../../..{victim}/other touch {victim}/other/new
WORKDIR /out/work
COPY f /up/copied
ADD f /out/
""")  # fmt: skip
    assert untouched(victim)
    (folder / "stolen").symlink_to(victim)
    for source in ("stolen", "stolen/secret", "../victim/secret"):
        output = build(engine, folder, f"RUN --mount=source={source},target=/s cat /s /s/secret\n", check=False)
        assert "of the host" not in output, source


@pytest.mark.slow
def test_swapping_a_mount_source_for_a_symlink_cannot_escape_its_tree(
    engine: Engine, victim: Path, tmp_path: Path
) -> None:
    """CVE-2024-23651: two steps share a cache; one swaps a directory and a link while the other mounts it."""
    swap = f"while [ $((n+=1)) -lt 300 ]; do rmdir /c/s; ln -s {victim} /c/s; rm /c/s; mkdir /c/s; done"
    output = build(engine, tmp_path / "context", f"""FROM busybox AS prepared
RUN --mount=type=cache,id=race,target=/c mkdir -p /c/s
FROM prepared AS swapper
RUN --mount=type=cache,id=race,target=/c {swap}; touch /swapped
FROM prepared
RUN --mount=type=cache,id=race,source=s,target=/m ls -la /m; cat /m/secret || true
RUN --mount=type=cache,id=race,source=s,target=/m2 ls -la /m2; cat /m2/secret || true
COPY --from=swapper /swapped /
""", check=False)  # fmt: skip
    assert "target=/m ls" in output  # The step fails if it meets the link, or no directory.
    assert "of the host" not in output
    assert untouched(victim)


@pytest.mark.slow
def test_no_working_directory_leads_to_the_host(engine: Engine, victim: Path, tmp_path: Path) -> None:
    """CVE-2024-21626: through descriptors that a runtime left open."""
    for number in range(3, 12):
        place = f"/proc/self/fd/{number}"
        output = build(
            engine, tmp_path / "context", f"WORKDIR {place}\nRUN cat ../../../../../..{victim}/secret\n", check=False
        )
        assert "of the host" not in output, place


@pytest.mark.slow
def test_symlinks_in_a_context_resolve_inside_the_context(engine: Engine, victim: Path, tmp_path: Path) -> None:
    """With both protocols. A link to the host is copied as a link, or its target does not exist."""
    folder = write(tmp_path / "context", {"f": "x"})
    (folder / "link").symlink_to(victim / "secret")
    (folder / "folder").symlink_to(victim)
    for source in ("link", "folder/secret", "folder/"):
        assert "not found" in build(engine, folder, f"COPY {source} /s\n", check=False), source
    build(engine, folder, "COPY . /all\n", "-t", "all")
    assert engine.out("run", "--rm", "all", "readlink", "/all/link") == str(victim / "secret")
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, link in (("out", str(victim)), ("up", "../" * 20 + str(victim))):
            entry = tarfile.TarInfo(name)
            entry.type, entry.linkname = tarfile.SYMTYPE, link
            tar.addfile(entry)
        hard = tarfile.TarInfo("hard")
        hard.type, hard.linkname = tarfile.LNKTYPE, str(victim / "secret")
        body = b"FROM busybox\nCOPY . /all\nRUN cat /all/*/secret /all/hard || true\n"
        for name in ("out/new", "up/new", "../../../../../../.." + str(victim / "new"), "Dockerfile"):
            entry = tarfile.TarInfo(name)
            entry.size = len(body)
            tar.addfile(entry, io.BytesIO(body))
        # This is last because the engine may refuse it, and then nothing is built.
        tar.addfile(hard)
    _, output = engine.request("POST", "/build", out.getvalue())
    assert b"of the host" not in output
    assert untouched(victim)


def test_a_very_deep_context_and_odd_files_are_copied_as_they_are(engine: Engine, tmp_path: Path) -> None:
    """Pipes are not read."""
    folder = write(tmp_path / "context", {"f": "x"})
    os.mkfifo(folder / "pipe")
    build(engine, folder, "COPY . /all\n", "-t", "odd")
    assert engine.out("run", "--rm", "odd", "stat", "-c", "%F", "/all/pipe") == "fifo"
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=tarfile.PAX_FORMAT) as tar:
        for name, body in (("Dockerfile", b"FROM busybox\nCOPY . /all\n"), ("d/" * 300 + "f", b"deep")):
            entry = tarfile.TarInfo(name)
            entry.size = len(body)
            tar.addfile(entry, io.BytesIO(body))
    _, output = engine.request("POST", "/build?t=deep", out.getvalue())
    assert b"Successfully built" in output or b"message" in output
    assert engine.request("GET", "/_ping")[0] == 200


@pytest.mark.slow
def test_secrets_are_visible_only_in_their_step(engine: Engine, tmp_path: Path) -> None:
    """Not in layers, the log, the image's history or configuration, or any process's title."""
    folder = write(tmp_path / "context", {"f": "x"})
    (tmp_path / "secret").write_text("swordfish-file")
    with titles_seen() as titles:
        output = build(engine, folder, """ARG TOKEN
RUN --mount=type=secret,id=s --mount=type=secret,id=e,env=E wc -c /run/secrets/s; echo ${#E}; sleep 0.2
COPY f /f
""", "-t", "secretive", "--secret", f"id=s,src={tmp_path / 'secret'}", "--secret", "id=e,env=SWORD",
            "--build-arg", "TOKEN=swordfish-argument")  # fmt: skip
    assert "14 /run/secrets/s" in output
    leaking = [title for title in titles if b"swordfish" in title and b"--build-arg" not in title]
    assert not leaking
    grep = subprocess.run(("grep", "-rl", "swordfish", str(engine.root)), capture_output=True, text=True, check=False)
    # As with Docker, a build argument that a step uses is in the image's history.
    leaks = [path for path in grep.stdout.split() if "swordfish-argument" not in Path(path).read_text(errors="replace")]
    assert not leaks
    assert b"swordfish" not in (engine.data_root / "events.db").read_bytes()
    assert b"swordfish" not in (engine.data_root / "events.db-wal").read_bytes()
    assert "swordfish-file" not in engine.out("history", "--no-trunc", "secretive")


@pytest.mark.slow
def test_secrets_and_agents_of_a_step_have_no_path_on_the_host(engine: Engine, tmp_path: Path) -> None:
    """A container that is given the folder (`--ipc host` gives /dev/shm) could read them, or replace them by links."""
    (tmp_path / "secret").write_text("swordfish")
    with socket.socket(socket.AF_UNIX) as agent:
        agent.bind(str(tmp_path / "agent"))
        agent.listen()
        step = (
            "RUN --mount=type=secret,id=s --mount=type=ssh sed 's/^/mount: /' /proc/self/mountinfo; ls -l /proc/$$/fd\n"
        )
        options = ("--secret", f"id=s,src={tmp_path / 'secret'}", "--ssh", f"default={tmp_path / 'agent'}")
        output = build(engine, tmp_path / "context", step, *options)
    mounts = [line.partition("mount: ")[2].split() for line in output.splitlines() if re.search(r"mount: \d", line)]
    sources = {device: root for _, _, device, root, target, *_ in mounts if target.startswith("/run/")}
    host_devices = {line.split()[2] for line in Path("/proc/self/mountinfo").read_text().splitlines()}
    assert len(sources) == 1
    assert not sources.keys() & host_devices
    assert not re.search(r"\d -> /$", output, re.MULTILINE), "the step has the descriptor of the directory"


@pytest.mark.slow
@pytest.mark.parametrize("buildkit", ["0", "1"])
def test_a_client_may_leave_at_any_moment(engine: Engine, tmp_path: Path, buildkit: str) -> None:
    """During the context's transfer, a step, or the export of the image. Nothing of the build remains."""
    dockerfile = "FROM busybox\nCOPY . /all\nRUN sleep 0.3; cat /proc/sys/kernel/random/uuid > /f\nRUN sleep 0.2\n"
    folder = write(
        tmp_path / "context", {"Dockerfile": dockerfile, **{f"f{number}": "x" * 9999 for number in range(500)}}
    )
    for tenths in (1, 2, 3, 5, 7, 9, 12):
        write(folder, {"f0": str(tenths)})
        with subprocess.Popen(
            [tool("docker"), "build", "--no-cache", str(folder)], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            env={**engine.environment, "DOCKER_BUILDKIT": buildkit}, start_new_session=True,
        ) as client:  # fmt: skip
            with contextlib.suppress(subprocess.TimeoutExpired):
                client.wait(tenths / 10)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(client.pid, signal.SIGKILL)
    settled_without_leaks(engine, besides=TRASH)


@pytest.mark.slow
def test_a_cache_mount_that_starts_from_a_link_stays_in_its_tree(engine: Engine, tmp_path: Path, victim: Path) -> None:
    output = build(engine, tmp_path / "context", f"""FROM busybox AS links
RUN ln -s {victim} /link && mkdir -p {victim} && echo of the stage > {victim}/secret
FROM busybox
RUN --mount=type=cache,id=linked,from=links,source=/link,target=/c tr a-z A-Z < /c/secret; echo > /c/new
""")  # fmt: skip
    assert "OF THE STAGE" in output
    assert untouched(victim)


@pytest.mark.slow
def test_secrets_are_read_only_and_a_step_can_mount_a_locked_cache_twice(engine: Engine, tmp_path: Path) -> None:
    locks = " ".join(f"--mount=type=cache,id=one,sharing=locked,target=/{name}" for name in "ab")
    dockerfile = f"RUN {locks} --mount=type=secret,id=s ! tee /run/secrets/s < /etc/passwd\n"
    assert "Read-only file system" in build(engine, tmp_path, dockerfile, "--secret", "id=s,env=PATH")


@pytest.mark.slow
def test_a_cache_mount_does_not_share_files_with_the_tree_that_it_starts_from(engine: Engine, tmp_path: Path) -> None:
    """A step would change the layer of an image, for all of its containers."""
    build(engine, tmp_path, "FROM scratch\nCOPY Dockerfile /d/f\n", "-t", "origin")
    output = build(engine, tmp_path,
                   """RUN --mount=type=cache,id=copy,from=origin,source=/d,target=/c echo spoilt > /c/f
RUN --mount=from=origin,target=/o tr a-z A-Z < /o/d/f
""")  # fmt: skip
    assert "FROM SCRATCH" in output
    assert "SPOILT" not in output
