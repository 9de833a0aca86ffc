"""Generated Dockerfiles through buildx: the image's files and configuration, and which steps ran after a change."""

import json
import os
import re
import shutil
import tarfile
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize

from engine.aggregates.values.image import descriptor as types
from tests.support.builds.odd_images import load_odd_images
from tests.support.builds.results import saved_image, steps_that_ran
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Daemon
from tests.twin import dockerfiles
from tests.twin.machine import TwinMachine, explore, step, trial
from tests.twin.requests import REMOTE
from tests.twin.twins import (
    CURRENT_VERSION,
    IS_SURVEY,
    REGISTRY_PORT,
    Twins,
    find_peer,
    major_version,
    running_registries,
    running_twins,
)

pytestmark = pytest.mark.root
PUSH_OPTIONS = ("--provenance=false", "--provenance=true", "--annotation=k=v", "--cache-to=type=inline")


def pushed_media_types(daemon: Daemon, reference: str) -> dict[str, object]:
    """Return the media type of a document of REMOTE, and those of the manifest's layers or of the index's image."""
    accepted = ", ".join((types.OCI_INDEX, types.OCI_MANIFEST, types.DOCKER_MANIFEST_LIST, types.DOCKER_MANIFEST))
    url = f"http://127.0.0.1:{REGISTRY_PORT}/v2/remote/manifests/{reference}"
    document = json.loads(daemon.in_namespace("curl", "-sf", "--noproxy", "*", "-H", f"Accept: {accepted}", url).stdout)
    if manifests := document.get("manifests"):
        return {"type": document["mediaType"], "image": pushed_media_types(daemon, manifests[0]["digest"])}
    return {"type": document["mediaType"], "top layer": document["layers"][-1]["mediaType"]}


def buildkit_release(daemon: Daemon) -> tuple[int, ...]:
    """Return the first two numbers of a daemon's version of BuildKit; none if it does not say."""
    match = re.search(r"BuildKit[^:]*:\s+v(\d+)\.(\d+)", daemon.out("buildx", "inspect"))
    return tuple(map(int, match.groups())) if match else ()


class BuildMachine(TwinMachine):
    """A project with two stages. Each step changes something, and builds.

    Args:
        twins: The daemons.
        built: The Dockerfiles of all histories so far, so that each is counted once.
    """

    def __init__(self, twins: Twins, built: set[str]) -> None:
        super().__init__(twins)
        self.folder = Path(tempfile.mkdtemp(prefix="twin-build-"))
        self.context = self.folder / self.folder.name  # Builders reuse the transfer of a folder with the same name.
        self.first: list[str] = []
        self.last: list[str] = []
        self.base = "first"
        self.time_s = dockerfiles.OLD_TIME_S
        self.has_ignored_cache = False
        self.built = built
        self.new_dockerfile = ""
        dockerfiles.write_context(self.context)
        (self.folder / "key").write_text("secret")
        twins.both(lambda daemon: daemon.post("/build/prune?all=1"))
        twins.both(load_odd_images)

    def teardown(self) -> None:
        shutil.rmtree(self.folder)

    @initialize(
        first=st.lists(dockerfiles.first_instructions, min_size=2, max_size=5),
        base=dockerfiles.last_bases,
        last=st.lists(dockerfiles.last_instructions, min_size=2, max_size=5),
    )
    def begin(self, first: Sequence[str], base: str, last: Sequence[str]) -> None:
        self.write_dockerfile(first=first, base=base, last=last)

    @step(
        first=st.lists(dockerfiles.first_instructions, max_size=6),
        base=dockerfiles.last_bases,
        last=st.lists(dockerfiles.last_instructions, min_size=1, max_size=6),
    )
    def write_dockerfile(self, first: Sequence[str], base: str, last: Sequence[str]) -> None:
        self.first, self.base, self.last = list(first), base, list(last)
        self._build()

    @step(position=st.integers(0, 5), instruction=dockerfiles.first_instructions)
    def insert_in_first_stage(self, position: int, instruction: str) -> None:
        self.first.insert(position, instruction)
        self._build()

    @step(position=st.integers(0, 5), instruction=dockerfiles.last_instructions, options=dockerfiles.build_options)
    def replace_in_last_stage(self, position: int, instruction: str, options: Sequence[str]) -> None:
        self.last[position : position + 1] = [instruction]
        self._build(*options)

    @step(name=st.sampled_from(sorted(dockerfiles.FILES)), change=st.sampled_from(("content", "time", "mode", "owner")))
    def change_file(self, name: str, change: str) -> None:
        path = self.context / name
        if change == "content":
            path.write_text(f"{self.time_s}\n")
        elif change == "mode":
            path.chmod(path.stat().st_mode ^ 0o010)
        elif change == "owner":
            os.chown(path, 9, 9)
        self._set_new_time(path)
        self._build()

    @step(
        patterns=st.lists(st.sampled_from(dockerfiles.IGNORE_PATTERNS), max_size=3), options=dockerfiles.build_options
    )
    def ignore(self, patterns: Sequence[str], options: Sequence[str]) -> None:
        self._write(".dockerignore", "\n".join(patterns))
        if dockerfiles.is_a_file_sent_empty(patterns):
            # dockerd would use its copy from an earlier build. Without one, both must get the empty file.
            self.twins.both(lambda daemon: daemon.post("/build/prune?all=1"))
        self._build(*options)

    @step(instruction=dockerfiles.recent_instructions, options=dockerfiles.recent_options)
    def add_recent_instruction(self, instruction: str, options: Sequence[str]) -> None:
        if buildkit_release(self.twins.docker) >= dockerfiles.RECENT_BUILDKIT:
            self.twins.counts["recent instructions"] += 1
            self.twins.counts["recent options"] += bool(options)
            self.last.append(instruction)
            self._build(*options)

    @step(source=dockerfiles.exported_folders)
    def export_folder(self, source: str) -> None:
        """Export one folder of the result with `src`, and compare the names, modes and owners of its files."""

        def observe(daemon: Daemon) -> object:
            archive = Path(tempfile.mkdtemp(dir=self.folder)) / "files.tar"
            options = ("--secret", f"id=key,src={self.folder / 'key'}", "-o", f"type=tar,dest={archive},src={source}")
            if status := daemon.cli("buildx", "build", *options, str(self.context), check=False).returncode:
                return status
            with tarfile.open(archive) as tar:
                return {member.name: [member.mode, member.uid, member.gid] for member in tar}

        if buildkit_release(self.twins.docker) >= dockerfiles.RECENT_BUILDKIT:
            self.twins.counts["exported folders"] += 1
            self.twins.same("export", observe)
            self.twins.both(lambda daemon: daemon.post("/build/prune?all=1"))  # A failed build leaves other steps.

    @step(options=st.lists(st.sampled_from(PUSH_OPTIONS), max_size=2, unique=True))
    def push(self, options: Sequence[str]) -> None:
        """Push a small image, and compare the kinds of its documents in the registry."""
        (self.folder / "pushed").mkdir(exist_ok=True)
        (self.folder / "pushed/Dockerfile").write_text("FROM busybox\nRUN touch /file\n")

        def observe(daemon: Daemon) -> object:
            command = ("buildx", "build", "--push", "-t", REMOTE, *options, str(self.folder / "pushed"))
            return daemon.cli(*command, check=False).returncode or pushed_media_types(daemon, "latest")

        self.twins.same("push", observe)

    def _write(self, name: str, text: str) -> None:
        path = self.context / name
        if not path.exists() or path.read_text() != text:
            path.write_text(text)
            self._set_new_time(path)

    def _set_new_time(self, path: Path) -> None:
        self.time_s += 10
        os.utime(path, (self.time_s, self.time_s))

    def _build(self, *options: str) -> None:
        users = "RUN echo app:x:1000:1001::/home/app:/bin/sh >> /etc/passwd && echo staff:x:50:app >> /etc/group"
        lines = ["ARG GLOBAL=global", "FROM busybox AS users", users, "FROM users AS first", *self.first]
        dockerfile = "\n".join([*lines, f"FROM {self.base}", *self.last, ""])
        self._write("Dockerfile", dockerfile)
        is_new = dockerfile not in self.built
        if IS_SURVEY and not is_new and dockerfile != self.new_dockerfile:
            return  # Hypothesis repeats most of its histories. A survey builds a Dockerfile twice at most.
        self.new_dockerfile = dockerfile if is_new else ""
        self.twins.counts["Dockerfiles"] += is_new
        self.built.add(dockerfile)
        self.has_ignored_cache |= any(option.startswith("--no-cache") for option in options)
        secret = f"id=key,src={self.folder / 'key'}"
        command = (
            "buildx",
            "build",
            "--progress=rawjson",
            "--secret",
            secret,
            "-t",
            "built",
            *options,
            str(self.context),
        )
        docker, ishmael = self.twins.both(lambda daemon: daemon.cli(*command, check=False))
        if docker.returncode or ishmael.returncode:
            self.twins.counts["builds that failed"] += 1
            outcomes = [{"status": done.returncode} for done in (docker, ishmael)]
            if docker.returncode != ishmael.returncode:
                outcomes = [{"status": done.returncode and done.stderr[-600:]} for done in (docker, ishmael)]
            self.twins.compare("build", *outcomes)
            self.twins.both(lambda daemon: daemon.post("/build/prune?all=1"))  # How far each stage came is a race.
            return
        self.twins.counts["images"] += 1
        by_docker, by_ishmael = steps_that_ran(docker.stderr), steps_that_ran(ishmael.stderr)
        topic = f"build.only ran.from {self.base}" + " after no-cache" * self.has_ignored_cache
        self.twins.compare(topic, sorted(by_docker - by_ishmael), sorted(by_ishmael - by_docker))
        images = self.twins.both(saved_image)
        links = [line for line in dockerfile.splitlines() if " --link " in line]
        if len(set(links)) < len(links):
            self.twins.compare("build.layers with a repeated link", *(image["layers"] for image in images))
        self.twins.compare("build.image", *images)


@pytest.fixture(scope="module")
def builders() -> Iterator[Twins]:
    """Only with the containerd image store does dockerd's BuildKit have all features, such as `COPY --link`."""
    is_current = major_version(find_peer()) >= CURRENT_VERSION
    with running_twins("overlayfs" if is_current else "overlay2") as twins, running_registries(twins):
        twins.both(install_buildx)
        yield twins


@pytest.fixture
def machine(builders: Twins) -> Iterator[BuildMachine]:
    machine = BuildMachine(builders, set())
    yield machine
    machine.teardown()
    assert not machine.has_diverged, "a part of the history was not compared"


@pytest.mark.slow
def test_a_changed_file_runs_the_same_steps_again(machine: BuildMachine) -> None:
    first = ["ENV A=1", "WORKDIR /w/$A", "COPY --chown=app d rel/", "ADD files.tgz /out/"]
    machine.write_dockerfile(first, "first", ["COPY a.txt ./", "RUN rm -rf /out && mkdir /out", "EXPOSE 80"])
    machine.change_file("a.txt", "content")


@pytest.mark.slow
def test_a_step_can_write_the_hostname_file(machine: BuildMachine) -> None:
    machine.write_dockerfile([], "first", ["RUN echo /etc/* > /tmp/names && echo a > /etc/hostname"])


@trial
def test_a_step_added_after_a_linked_copy_is_the_only_one_that_runs(machine: BuildMachine) -> None:
    """The same copy is put on two different layers, so dockerd defers two merges."""
    if machine.twins.peer_version < CURRENT_VERSION:
        pytest.skip("these Dockerfiles need a current dockerd on PATH")
    link = "COPY --link --from=whiteouts /w /out/"
    for added in ([], ["RUN touch /file"]):
        for below in ("RUN touch /one", "RUN touch /two"):
            machine.write_dockerfile([], "first", [below, link, *added])


@trial
def test_a_file_that_the_client_lists_but_does_not_send_is_empty_on_both(machine: BuildMachine) -> None:
    if machine.twins.peer_version < CURRENT_VERSION:
        pytest.skip("these Dockerfiles need a current dockerd on PATH")
    machine.write_dockerfile([], "first", ["COPY d/e/a.txt /out/"])
    machine.ignore(["d/*", "!d/e/a.txt", "d/*"], ())
    assert machine.twins.ishmael.cli("run", "--rm", "built", "cat", "/out/a.txt").stdout == ""
    machine.ignore([], ())
    assert machine.twins.ishmael.cli("run", "--rm", "built", "cat", "/out/a.txt").stdout == "d/e/a.txt\n"


@trial
@pytest.mark.parametrize("base", ["links", "opaque"])
def test_no_artefact_of_the_builder_is_in_the_image(machine: BuildMachine, base: str) -> None:
    if machine.twins.peer_version < CURRENT_VERSION:
        pytest.skip("these Dockerfiles need a current dockerd on PATH")
    copies = ["COPY --from=whiteouts / /one/", "ADD --chmod=600 files.tgz /d/"]
    machine.write_dockerfile([], base, ["RUN --mount=from=whiteouts,target=/m echo /m/* > /tmp/names", *copies])


@trial
@pytest.mark.parametrize("copy", [*dockerfiles.COPIES_INTO_EXISTING, *dockerfiles.DOUBTFUL_COPIES])
def test_an_unusual_copy_gives_the_same_files_or_fails_on_both(machine: BuildMachine, copy: str) -> None:
    if machine.twins.peer_version < CURRENT_VERSION:
        pytest.skip("these Dockerfiles need a current dockerd on PATH")
    machine.write_dockerfile([], "first", [copy])


@trial
def test_the_options_of_a_recent_buildkit_give_the_same_results(machine: BuildMachine) -> None:
    """A short random run seldom has a trigger in the first stage when it draws BUILDKIT_DISABLE_ONBUILD."""
    if buildkit_release(machine.twins.docker) < dockerfiles.RECENT_BUILDKIT:
        pytest.skip("these options need a dockerd with a recent BuildKit on PATH")
    machine.write_dockerfile(["ONBUILD COPY a.txt /triggered"], "first", ["EXPOSE 80"])
    for owner, value in (("5:", 1), ("app:", 0)):
        options = ("--build-arg", f"BUILDKIT_DISABLE_ONBUILD={value}")
        machine.add_recent_instruction(f"COPY --chown={owner} d /out/{value}/", options)
    for source in ("/out", "/etc/passwd", "/missing"):
        machine.export_folder(source)


@trial
def test_random_builds(builders: Twins) -> None:
    if builders.peer_version < CURRENT_VERSION:
        pytest.skip("these Dockerfiles need a current dockerd on PATH")
    explore(partial(BuildMachine, built=set()), builders, histories=150, steps=10)
