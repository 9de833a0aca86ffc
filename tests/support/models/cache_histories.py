"""Random histories of builds on engines that share caches, whose images verify themselves.

Each RUN writes a file with one *fact* about itself (its name, version, time and a random value), and with all facts
that it can see, in its own stage and in its mounts. A build without any cache could have made an image only if it has
the same fact about each step everywhere. The times in the facts show whether a build has gone back behind a refresh.
"""

import io
import json
import os
import subprocess
import tarfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random

from engine.aggregates.values.image.descriptor import MANIFESTS
from engine.formats.dockerfile.syntax.instructions import PARSERS
from engine.formats.dockerfile.syntax.mounts import MOUNT_TYPES
from tests.support.engine import COMMAND_S, Engine
from tests.support.images import check_diff_ids, check_saved_image, forged_image, layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.actions_cache import TOKEN
from tests.support.servers.registry import TestRegistry, find_plugins, tool

CACHES = ("registry", "second-registry", "inline", "local", "gha", "classic")
FEATURES = ("refreshes", "filters", "failures", "prunes", "overlaps", "forgeries")
"""Each history has only some of them, because one often hides the faults of another (Groce et al., "Swarm Testing")."""
RECORD = """
mkdir -p /facts
read random < /proc/sys/kernel/random/uuid
read now idle < /proc/uptime
seen=$(cat /facts/* /mounted/* 2>/dev/null; stat -c '%n %Y' /copied/* 2>/dev/null; true)
printf '%s\\n' "$1 $2 $now $random" "$seen" > /facts/$1
"""
"""The script /record of the base image. Its arguments are the name and the version of a step."""
BASE = "recorder"
WRITING = ("from", "run", "copy", "add")
SETTINGS = {
    "arg": "ARG A=1",
    "cmd": "CMD true",
    "entrypoint": "ENTRYPOINT true",
    "env": "ENV B=2",
    "expose": "EXPOSE 80",
    "healthcheck": "HEALTHCHECK CMD true",
    "label": "LABEL c=3",
    "maintainer": "MAINTAINER somebody",
    "onbuild": "ONBUILD WORKDIR /triggered",
    "shell": 'SHELL ["/bin/sh", "-ec"]',
    "stopsignal": "STOPSIGNAL INT",
    "user": "USER 0:7",
    "volume": "VOLUME /volume",
    "workdir": "WORKDIR /app",
}
"""An example of each instruction that writes no facts."""
assert {*WRITING, *SETTINGS} == PARSERS.keys(), "each instruction of the frontend needs an example"
COPIES = ("copy", "add", "link")


class MixedImageError(AssertionError):
    """An image has files of two runs of one step, or of another Dockerfile."""


class StaleImageError(AssertionError):
    """An image has layers from before a refresh that its build should have known."""


def add_base_image(engine: Engine, folder: Path, others: Sequence[Engine]) -> None:
    """Give all engines the same base image."""
    (folder / "record").write_text(RECORD)
    (folder / "Dockerfile").write_text("FROM busybox\nCOPY record /\n")
    engine.cli("build", "-t", BASE, str(folder))
    archive = engine.request("GET", f"/images/{BASE}/get")[1]
    for other in others:
        assert other.request("POST", "/images/load", archive)[0] == 200


@dataclass(frozen=True)
class Instruction:
    """`kind` is `run`, `mount`, `from`, or in COPIES or SETTINGS. `source` is the first stage's RUN that it reads."""

    name: str
    kind: str
    source: str = ""
    version: int = 0
    mount: str = ""
    """The type of a further mount of a RUN."""

    def text(self, project: str, *, fails: bool) -> str:
        command = f"sh /record {self.name} {self.version} {project}{' && false' * fails}"
        if self.mount:
            source = f",from={BASE}" if self.mount == "bind" else ""
            command = f"--mount=type={self.mount},target=/extra{source} {command}"
        return {
            "run": f"RUN {command}",
            "mount": f"RUN --mount=from=first,source=/facts,target=/mounted {command}",
            "copy": f"COPY {self.name} /copied/",
            **SETTINGS,
            "add": f"ADD {self.name} /copied/",
            "link": f"COPY --link {self.name} /copied/",
            "from": f"COPY --from=first /facts/{self.source} /facts/{self.name}",
        }[self.kind]


@dataclass(frozen=True)
class Project:
    """A Dockerfile with one or two stages. Each starts with a RUN that is never edited, like `apt-get install`."""

    name: str
    first: tuple[Instruction, ...]
    last: tuple[Instruction, ...]
    last_base: str = BASE

    @classmethod
    def draw(cls, name: str, random: Random) -> Project:
        if random.random() < 0.3:
            middle = Instruction("app", random.choice((*COPIES, "run")))
            return cls(name, (), (Instruction("system", "run"), middle, Instruction("make", "run")))
        first = (Instruction("tools", "run"), Instruction("compile", "run"))
        readers = (
            Instruction("library", random.choice(("from", "mount")), "tools"),
            Instruction("app", random.choice((*COPIES, "run"))),
            Instruction("program", random.choice(("from", "mount")), "compile"),
        )
        last_base = random.choice((BASE, BASE, "first"))
        return cls(name, first, (Instruction("system", "run"), *readers[random.randrange(2) :]), last_base)

    def varied(self, random: Random) -> Project:
        """Return it with further instructions and mounts, of any kind that the frontend has."""

        def vary(stage: Sequence[Instruction]) -> Iterator[Instruction]:
            if stage and random.random() < 0.4:
                yield Instruction("directory", "workdir")
            for step in stage:
                yield replace(step, mount=random.choice(("", *MOUNT_TYPES)))
                if random.random() < 0.5:
                    yield Instruction("setting", random.choice(sorted(SETTINGS)))

        return replace(self, first=tuple(vary(self.first)), last=tuple(vary(self.last)))

    @property
    def steps(self) -> list[Instruction]:
        """The instructions that write facts."""
        return [step for step in (*self.first, *self.last) if step.kind not in SETTINGS]

    def edited(self, random: Random) -> Project:
        """Return it with one instruction changed, or changed back."""
        chosen = random.choice(
            [step for step in self.steps if step.kind != "from" and step.name not in ("tools", "system")]
        )
        new = replace(chosen, version=1 - chosen.version)
        first, last = (tuple(new if step is chosen else step for step in stage) for stage in (self.first, self.last))
        return replace(self, first=first, last=last)

    def write(self, folder: Path, time_s: int, *, fails: bool) -> None:
        """Check it out, which gives the files a new time. With `fails`, the last RUN fails."""
        failing = [step for step in self.last if step.kind in ("run", "mount")][-1] if fails else None
        lines = [f"FROM {BASE} AS first", *(step.text(self.name, fails=False) for step in self.first)]
        lines += [f"FROM {self.last_base} AS last"]
        lines += [step.text(self.name, fails=step is failing) for step in self.last]
        folder.mkdir()
        (folder / "Dockerfile").write_text("\n".join(lines))
        for step in self.last:
            if step.kind in COPIES:
                (folder / step.name).write_text(f"{step.name} {step.version} {self.name}")
                os.utime(folder / step.name, (time_s, time_s))


@dataclass(frozen=True)
class Build:
    """One `docker build`. It uses the classic builder if it exports the cache `classic`."""

    engine: int
    project: Project = field(repr=False)
    imports: tuple[str, ...] = ()
    export: str = ""
    mode: str = "min"
    option: str = ""
    fails: bool = False


@dataclass(frozen=True)
class Outcome:
    """What a build has printed, and the facts in its image by the names of the steps."""

    output: str
    facts: dict[str, str]


class History:
    """The state of one project on some engines: its Dockerfile, its caches, and the last refresh that each has seen.

    Attributes:
        actions: What has happened so far, for the report of a failure.
    """

    def __init__(
        self, seed: int | str, engines: Sequence[Engine], registry: TestRegistry, actions_url: str, folder: Path
    ) -> None:
        self._random = Random(seed)
        self._engines = engines
        self._registry = registry
        self._actions_url = actions_url
        self._folder = folder
        self._project = Project.draw(f"project{seed}", self._random).varied(self._random)
        self._caches = self._random.sample(CACHES, self._random.choice((1, 2, 2)))
        self._features = self._random.sample(FEATURES, 2)
        self._written: set[str] = set()
        self._refreshed_at: defaultdict[int | str, float] = defaultdict(float)
        """By engine and by cache: it has no layers from before this time."""
        self.actions: list[object] = [self._project]

    def play(self, builds: int) -> None:
        """Make so many builds, with edits and prunes between them."""
        random = self._random
        engine = 0
        while (done := sum(isinstance(action, Build) for action in self.actions)) < builds:
            if done and random.random() < (0.8 if done == 1 else 0.4):
                self._project = self._project.edited(random)
                self.actions.append(self._project)
            first = self._draw_build(engine)
            if done == 1 and random.random() < 0.8:  # Two engines begin with different runs of the same steps.
                first = replace(first, imports=())
            if done > 1 and self._happens("prunes"):
                self.prune(engine, random.choice(("all=1", "all=0")))
            if self._happens("forgeries"):
                self._offer_forgery(self._engines[engine])
            if self._happens("overlaps"):
                project = random.choice((self._project, self._project.edited(random)))
                self.build(first, replace(self._draw_build(engine), export="", project=project))
            elif first.fails:
                self._fail_without_harm(first)
            else:
                self.build(first)
            engine = random.choice([other for other in (0, 0, 0, 1, 1, 1, 2) if other != engine])

    def _fail_without_harm(self, failing: Build) -> None:
        """Run a failing build between two builds of the same commit, which must give the same image."""
        witness = Build(self._random.randrange(len(self._engines)), failing.project, tuple(sorted(self._written)))
        before = self.build(witness)
        self.build(replace(failing, option=self._random.choice((failing.option, "--no-cache"))))
        assert self.build(witness).facts == before.facts, "a failed build has changed the image"

    def _offer_forgery(self, engine: Engine) -> None:
        """Offer an image that names the layers of the base image, and has other files."""
        diff_ids = engine.json(f"/images/{BASE}/json")["RootFS"]["Layers"]
        layers = [layer_of({"forged": diff_id.encode()}) for diff_id in diff_ids]
        forged = forged_image(diff_ids, *layers, compress=self._random.choice(("gzip", "zstd", "none")))
        name = self._image("forged")
        way = self._random.choice(("pull", "load", "build"))
        self.actions.append(f"{way} a forged image")
        with standing_in(engine.name):
            self._registry.push("app", name.rpartition(":")[2], forged)
        (self._folder / "forged.tar").write_bytes(forged.oci_archive(name))
        (self._folder / "Dockerfile").write_text(f"FROM {BASE}\nCOPY --from={name} /record /tool")
        arguments = {"pull": name, "load": f"--input={self._folder}/forged.tar", "build": str(self._folder)}
        done = engine.cli(way, arguments[way], check=False)
        assert done.returncode, done
        assert any(diff_id in done.stderr for diff_id in diff_ids), done

    def _check_pushed(self, name: str) -> None:
        """Check the DiffIDs of an image or a cache in the registry."""

        def fetch(path: str) -> bytes:
            return self._registry.read(f"/v2/app/{path}", Accept=", ".join(MANIFESTS))

        with standing_in(self._engines[0].name):
            manifest = json.loads(fetch(f"manifests/{name.rpartition(':')[2]}"))
            config, *blobs = (fetch(f"blobs/{blob['digest']}") for blob in (manifest["config"], *manifest["layers"]))
        check_diff_ids(config, blobs)

    def _happens(self, feature: str) -> bool:
        return feature in self._features and self._random.random() < 0.35

    def _draw_build(self, engine: int) -> Build:
        random = self._random
        export = random.choice(self._caches) if not self._written or random.random() < 0.85 else ""
        imports = [cache for cache in sorted(self._written) if random.random() < 0.85]
        option = "--no-cache" if self._happens("refreshes") else ""
        if self._happens("filters") and export != "classic":
            option = f"--no-cache-filter={random.choice(('first', 'last'))}"
        return Build(
            engine=engine,
            project=self._project,
            imports=tuple(random.sample(imports, len(imports))),
            export=export,
            mode=random.choice(("min", "max")),
            option=option,
            fails=bool(self._written) and self._happens("failures"),
        )

    def prune(self, engine: int, query: str) -> None:
        self.actions.append(f"prune {query} on engine {engine}")
        self._engines[engine].post(f"/build/prune?{query}")
        self._refreshed_at[engine] = 0

    def build(self, *builds: Build) -> Outcome:
        """Run builds on one engine at the same time, and verify their images.

        Only the first may export a cache, and its outcome is returned.
        """
        first = builds[0]
        if len(builds) > 1:
            self._refreshed_at[first.export] = 0  # the others may import it before or after
        limits = [self._oldest_allowed(build) for build in builds]
        numbers = range(len(self.actions), len(self.actions) + len(builds))
        self.actions += builds
        with ThreadPoolExecutor() as pool:
            outcome, *_ = list(pool.map(self._build_and_verify, builds, numbers, limits))
        if any(build.fails for build in builds):  # It has not reached all steps.
            self._refreshed_at[first.engine] = min(self._refreshed_at[first.engine], *limits)
        else:
            self._refreshed_at[first.engine] = min(limits)
        if first.export and not first.fails:
            self._written.add(first.export)
            # An image of the classic builder says nothing about its other stages.
            self._refreshed_at[first.export] = 0 if first.export == "classic" else limits[0]
        return outcome

    def _oldest_allowed(self, build: Build) -> float:
        """Return the time before which no step of the image may have run, in seconds since the machine's start."""
        if build.option == "--no-cache":
            return time.clock_gettime(time.CLOCK_BOOTTIME) - 0.01  # the resolution of /proc/uptime
        if build.export == "classic" and build.imports:
            return 0  # It uses only the images that it names.
        imported = [self._refreshed_at[cache] for cache in build.imports]
        known = self._refreshed_at[build.engine]
        # An engine has no record of a stage whose files it has never needed, so an older cache can supply that stage.
        return max([*imported, known if all(at >= known for at in imported) else 0])

    def _build_and_verify(self, build: Build, number: int, oldest_allowed: float) -> Outcome:
        engine = self._engines[build.engine]
        context = self._folder / f"{build.project.name}-{number}"  # with a new name, the client sends all files
        build.project.write(context, number, fails=build.fails)
        is_pushed = build.export in ("inline", "classic")
        name = self._image(build.export if is_pushed else f"build{number}")
        options = ["build", "--network=none", "-t", name, *build.option.split()]
        if build.export == "classic":
            images = [self._image(cache) for cache in build.imports if cache in ("inline", "classic")]
            for image in images:
                engine.cli("pull", image)
            command = [tool("docker"), *options, *(f"--cache-from={image}" for image in images)]
        else:
            command = [str(find_plugins().get("docker-buildx") or tool("docker-buildx")), *options, "--progress=plain"]
            command += [f"--cache-from={self._backend(cache, 'src')}" for cache in build.imports]
            if build.export == "inline":
                command += ["--cache-to=type=inline", "--push", "--provenance=false"]
            elif build.export:
                command += [f"--cache-to={self._backend(build.export, 'dest')},mode={build.mode}"]
        done = subprocess.run(
            [*command, str(context)], env={**engine.environment, "DOCKER_BUILDKIT": "0"}, timeout=COMMAND_S,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False,
        )  # fmt: skip
        print(f"-- {build}\n{done.stdout}")
        assert (done.returncode, "code: 1" in done.stdout) == (build.fails, build.fails)
        if build.fails:
            return Outcome(done.stdout, {})
        facts = verify(_files_of(engine, name), build.project, oldest_allowed)
        if build.export == "classic":
            engine.cli("push", name)
        if is_pushed or build.export.endswith("registry"):
            self._check_pushed(self._image(build.export))
        return Outcome(done.stdout, facts)

    def _image(self, tag: str) -> str:
        return f"{self._registry.address}/app:{self._project.name}-{tag}"

    def _backend(self, cache: str, direction: str) -> str:
        if cache == "local":
            return f"type=local,{direction}={self._folder}/cache"
        if cache == "gha":
            return f"type=gha,url={self._actions_url},token={TOKEN},scope={self._project.name}"
        return f"type=registry,ref={self._image(cache)}"


def verify(files: dict[str, tuple[str, int]], project: Project, oldest_allowed: float) -> dict[str, str]:
    """Check an image, of which `files` has the contents and the times by path, and return its facts."""
    values: defaultdict[str, set[str]] = defaultdict(set)
    for path, (text, time_s) in files.items():
        for fact in filter(None, text.splitlines()):
            name, _, value = fact.partition(" ")
            values[name].add(value)
        if path.startswith("copied/"):
            values[f"/{path}"].add(str(time_s))
    if mixed := {name: found for name, found in values.items() if len(found) > 1}:
        raise MixedImageError(f"the image has several runs of a step: {mixed}")
    for step in project.steps:
        (value,) = values[step.source if step.kind == "from" else step.name]
        if step.kind != "from" and int(value.split()[0]) != step.version:
            raise MixedImageError(f"the image has another version of {step}: {value}")
        if step.kind in ("run", "mount") and float(value.split()[1]) < oldest_allowed:
            raise StaleImageError(f"{step} ran before the refresh at {oldest_allowed}: {value}")
    return {name: value for name, (value,) in values.items()}


def _files_of(engine: Engine, image: str) -> dict[str, tuple[str, int]]:
    """Return the contents and the times of the files that the steps have written."""
    status, archive = engine.request("GET", f"/images/{image}/get")
    assert status == 200, archive
    check_saved_image(archive)
    files = {}
    with tarfile.open(fileobj=io.BytesIO(archive)) as saved:
        for path in json.load(saved.extractfile("manifest.json"))[0]["Layers"][2:]:
            with tarfile.open(fileobj=saved.extractfile(path)) as layer:
                for entry in layer:
                    if entry.isreg():
                        files[entry.name] = (layer.extractfile(entry).read().decode(), int(entry.mtime))
    return files
