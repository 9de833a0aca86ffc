"""The trial finds, counts, selects and tames cases. None of these tests starts a daemon."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from tests.corpus.__main__ import saved_results
from tests.corpus.bake import TamedBake
from tests.corpus.cases import Case, Kind, find_cases, parse_compose, parse_run_line
from tests.corpus.dockerfiles import TamedDockerfile
from tests.corpus.options import Coverage
from tests.corpus.stand_ins import BUILD_BASE, PROGRAM
from tests.corpus.taming import REDIRECTED, Needs, tame_project, tame_run_line
from tests.corpus.twins import Result
from tests.corpus.worker import Outcome

GUIDE = """
```sh
$ sudo docker run -dit -p80:80 \\
    --net=host nginx -g 'daemon off;'
```
```yaml
services: {web: {image: nginx}}
```
"""


def service(repository: str, options: str) -> Case:
    return Case(Kind.COMPOSE, f"{repository}/compose.yaml", f"services: {{{repository}: {{image: a, {options}}}}}")


def test_a_guide_has_compose_files_and_run_lines(tmp_path: Path) -> None:
    (tmp_path / "README.md").write_text(GUIDE)
    run, compose = find_cases(tmp_path)
    assert (run.kind, compose.kind) == (Kind.RUN, Kind.COMPOSE)
    switches = [(name, "true") for name in ("detach", "interactive", "tty")]
    options = [*switches, ("publish", "80:80"), ("network", "host")]
    assert parse_run_line(run.text) == (options, "nginx", ["-g", "daemon off;"])


def test_two_placeholders_do_not_become_the_same_volume() -> None:
    line = parse_run_line("-v <path to data>:/config -v <path to data>:/data nginx")
    assert line is not None
    assert len({value.partition(":")[0] for _, value in line.options}) == 2


def test_a_file_that_aliases_make_huge_is_ignored() -> None:
    levels = "".join(f"x-{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(40))
    assert parse_compose(f"x-0: &a0 []\n{levels}services: {{web: {{image: a}}}}") is None


def test_options_are_counted_by_the_kind_of_their_value() -> None:
    binds = "volumes: ['./a.conf:/a:ro', '/dev/ttyACM0:/b', '/var/run/docker.sock:/c', 'data:/d']"
    counts = Coverage([service("a", f"{binds}, ulimits: {{memlock: -1}}")]).counts
    kinds = {f"volumes: {kind}" for kind in ("file ro", "device", "socket", "volume")}
    assert counts.keys() == {"image: value", "ulimits.memlock: negative", *kinds}


def test_the_selection_covers_repeated_options_and_widespread_pairs() -> None:
    singles = [service("a", "tty: true"), service("b", "init: true"), service("c", "pid: host")]
    pairs = [service(name, "tty: true, init: true") for name in "defgh"]
    coverage = Coverage([*singles, *pairs])
    assert coverage.select([*singles, *pairs], [], {}) == pairs[:1]
    assert coverage.select(singles, pairs[:1], {Kind.COMPOSE: 2}) == singles[:1]


def test_the_result_of_a_file_that_is_gone_is_ignored(tmp_path: Path) -> None:
    present, gone = service("a", "tty: true"), service("b", "tty: true")
    for case in (present, gone):
        (tmp_path / f"{case.name}.json").write_bytes(msgspec.json.encode(Result(case, Outcome(), Outcome())))
    assert list(saved_results(tmp_path, [present])) == [present]


@pytest.mark.parametrize("path", ["/etc", "/dev/../etc", "//etc", "../../etc"])
def test_a_path_of_the_host_is_redirected(path: str) -> None:
    assert Needs().redirect(path) == f"{REDIRECTED}/etc"


def test_a_path_is_kept_unless_the_host_needs_its_file() -> None:
    needs = Needs(keeps_paths=True)
    assert needs.redirect("/DATA/AppData/web") == "/DATA/AppData/web"
    assert needs.redirect("/etc/passwd") == f"{REDIRECTED}/etc/passwd"


def test_a_tamed_project_runs_nothing_of_its_own() -> None:
    hostile: dict[str, Any] = {
        "image": "evil",
        "entrypoint": ["reboot"],
        "provider": {"type": "evil"},
        "post_start": [{"command": ["evil"]}],
        "healthcheck": {"test": ["CMD-SHELL", "evil"]},
        "cgroup_parent": "/evil",
        "volumes": [{"type": "bind", "source": source, "target": "/a"} for source in ("/", "/proc/evil", "/dev/sda")],
    }
    model = {
        "services": {"web": hostile},
        "configs": {"shell": {"content": "evil"}},
        "volumes": {"data": {"name": "data", "driver_opts": {"type": "proc", "device": "evil"}}},
    }
    needs = tame_project(model)
    assert "evil" not in str(model)
    assert hostile["entrypoint"] == [PROGRAM, "reboot"]
    assert needs.paths["/dev/sda"] == "device"
    assert needs.left_out == {"cgroup_parent", "a bind of /, /proc or /sys"}


def test_a_tamed_run_line_runs_nothing_of_its_own() -> None:
    line = parse_run_line("-e A=$(evil) --entrypoint evil --health-cmd evil -v /sys/evil:/a --cidfile /evil evil")
    assert line is not None
    assert "evil" not in str(tame_run_line(line)[0])


def test_a_tamed_dockerfile_has_no_other_image_frontend_or_entitlement() -> None:
    text = "# syntax=evil\nFROM evil\nRUN --security=insecure --network=host id\nCOPY --from=evil /a /\nCOPY ../b /\n"
    tamed = TamedDockerfile(text)
    assert f"FROM {BUILD_BASE}" in tamed.text()
    assert not any(word in tamed.text() for word in ("evil", "insecure", "host"))
    assert tamed.sources == ["b"]


def baked(targets: dict[str, dict[str, Any]], folder: Path) -> dict[str, dict[str, Any]]:
    """Tame the targets of a file in `folder/repository`, and return them with the texts of their Dockerfiles."""
    repository, project = folder / "repository", folder / "project"
    repository.mkdir()
    project.mkdir()
    printed = {name: {"context": ".", "dockerfile": "Dockerfile"} | target for name, target in targets.items()}
    TamedBake(printed, repository, repository).write(project)
    tamed = json.loads((project / "docker-bake.json").read_text())["target"]
    return {name: target | {"text": Path(target["dockerfile"]).read_text()} for name, target in tamed.items()}


def test_a_tamed_bake_file_only_loads_images_that_it_builds_from_its_repository(tmp_path: Path) -> None:
    (tmp_path / "Dockerfile").write_text("FROM scratch\n")
    lists = ("tags", "output", "cache-from", "cache-to", "secret", "ssh", "entitlements", "attest", "policy")
    hostile = {key: ["evil"] for key in lists} | {
        "dockerfile-inline": "FROM base\nCOPY --from=files /a /\n",
        "args": {"BUILDKIT_SYNTAX": "evil", "HOME": "${homedir()}"},
        "contexts": {"base": "docker-image://evil", "files": "/evil"},
        "network": "evil",
    }
    outside = {"a": {"context": ".."}, "b": {"dockerfile": "../Dockerfile"}, "c": {"context": "https://evil/a.git"}}
    (tamed,) = baked({"app": hostile} | outside, tmp_path).values()
    assert "evil" not in str(tamed)
    assert (tamed["network"], tamed["output"], tamed["args"]) == ("none", ["type=docker"], {"HOME": "$${homedir()}"})


def test_a_target_makes_the_files_that_another_takes_from_it(tmp_path: Path) -> None:
    app = {
        "dockerfile-inline": "ARG TOOLS\nFROM alpine\nCOPY --from=$${TOOLS} /out/tool /\n",
        "args": {"TOOLS": "tools"},
        "contexts": {"tools": "target:compiler"},
    }
    tamed = baked({"compiler": {"dockerfile-inline": "FROM golang\n"}, "app": app}, tmp_path)
    assert tamed["app"]["contexts"] == {"target-0": "target:compiler"}
    assert "COPY --from=target-0 /out/tool /" in tamed["app"]["text"]
    assert "/out/tool" in tamed["compiler"]["text"]
