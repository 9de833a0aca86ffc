"""A Dockerfile that asks for much memory or CPU time fails only its own build."""

import random
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from tests.sampling import SEED, sample_size
from tests.support.builds.costly import ENDLESS, building, frontend_workers
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine
from tests.support.images import layer_of
from tests.support.processes import memory_bytes

pytestmark = pytest.mark.root

ALL_PORTS = "EXPOSE 1-65535 1-65535/udp 1-65535/sctp\n"
PORTS_IN_STAGES = "FROM scratch AS a\n" + ALL_PORTS + "FROM a AS a\nEXPOSE 1\n" * 300
COSTLY = {
    "all ports in many stages": PORTS_IN_STAGES,
    "many missing sources": "FROM scratch\n" + "".join(f"COPY missing{number} /\n" for number in range(999)),
    "a variable that doubles": "FROM busybox\nENV a=xxxxxxxxxx\n" + "ENV a=$a$a\n" * 60,
    "a long variable in each history line": "FROM busybox\nENV a=x\n" + "ENV a=$a$a\n" * 19 + "LABEL a=$a\n" * 5_000,
    "a long environment in each step": "FROM busybox\nENV a=x\n" + "ENV a=$a$a\n" * 19 + "RUN b\n" * 5_000,
    "nested substitutions": "FROM busybox\nENV a=" + "${b:-" * 12_000,
    "nested triggers": "FROM busybox\n" + "ONBUILD " * 8_000,
    "nested JSON": "FROM busybox\nRUN " + "[" * 60_000,
    "ports of one line": "FROM busybox\nEXPOSE " + " ".join(f"{number}-65535" for number in range(5_000)),
    "many stages on each other": "FROM scratch AS a\n" + "FROM a AS a\nENV b=c\n" * 4_900,
    "many variables and stages": "FROM scratch AS a\n"
    + "".join(f"ENV a{number}=b\n" for number in range(4_900))
    + "FROM a\n" * 4_900,
    "a long chain": "FROM busybox\n" + "RUN a\n" * 9_900,
    "many documents": "FROM busybox\nCOPY " + "<<a " * 10_000 + "/x\n" + "a\n" * 10_000,
    "many sources": "FROM busybox\nCOPY " + "a " * 30_000 + "/x/\n",
    "many mounts": "FROM busybox\nRUN " + "".join(f"--mount=dst=/{number} " for number in range(2_000)) + "a\n",
    "a pattern with many stars": "FROM busybox\nENV a=" + "a" * 50_000 + "\nENV b=${a//" + "*a" * 500 + "b/x}",
    "many instructions": "FROM busybox\n" + "RUN a\n" * 1_000_000,
    "many lines": "FROM busybox\nRUN a" + "\\\n" * 1_000_000,
    "many comments": "FROM busybox\n" + "# check=skip=all\n" * 20_000 + "RUN a\n" * 100,
    "continuations": "FROM busybox\nRUN a" + "\\\n" * 90_000,
    "escapes in one line": "FROM busybox\nRUN " + "\\ " * 30_000,
    "unknown variables": "FROM busybox\n"
    + "".join(f"ENV variable{number}=b\n" for number in range(2_000))
    + "".join(f"USER $variabl{number}x\n" for number in range(2_000)),
    "a huge heredoc": "FROM busybox\nRUN <<E\n" + "x" * 60_000 + "\n" + ("y" * 1_000 + "\n") * 8_000 + "E\n",
}
MULTIPLIERS = (
    *("ENV a=$a$a", "ENV b=${a//?/$a}", "LABEL a=$a", "LABEL $a=b", "EXPOSE 1-65535", "FROM a AS a", "WORKDIR $a"),
    *("ONBUILD ENV a=$a$a", "VOLUME $a", "USER $a", "ARG c=${a#*z}", "ENV a=" + "${b:-" * 5000, "COPY $a /"),
    *("COPY <<E /f\n$a\nE", "COPY --from=a / /$a", "RUN --mount=type=cache,id=$a,dst=/$a true", 'SHELL ["$a"]'),
    *("ADD http://localhost/$a /", "COPY --chown=$a --exclude=$a . /", "STOPSIGNAL $a", "ARG d=$e$f", "CMD $a"),
)
REASON = re.compile(r'(failed to (solve|run Build function): |"message": ?")\w')
"""buildx has two prefixes for the same error."""
GROWTH_BYTES_MAX = 200 << 20
"""For the engine's peak. It decodes a result of up to 24 MiB."""
PEAK_BYTES_MAX = 500 << 20
"""All tests of this module share an engine, so what each build leaves in its memory adds up."""
BUSY_S_MAX = 2.0
"""The CPU time that the engine may use while a ping or a harmless build waits."""


def build(engine: Engine, dockerfile: str) -> str:
    return engine.request("POST", "/build", layer_of({"Dockerfile": dockerfile.encode()}))[1].decode()


def build_with_buildx(engine: Engine, dockerfile: str) -> str:
    install_buildx(engine)
    done = engine.cli("buildx", "build", "--quiet", "-", data=dockerfile, check=False)
    return done.stderr if done.returncode else "Successfully built"


def peak_bytes(engine: Engine) -> int:
    return memory_bytes(engine.process.pid, "VmHWM")


def loop_cpu_s(engine: Engine) -> float:
    """Return the CPU time of the thread that runs the engine's loop."""
    return int(Path(f"/proc/{engine.process.pid}/schedstat").read_text().split()[0]) / 1e9


def build_beside_others(engine: Engine, builder: Callable[[Engine, str], str], dockerfile: str) -> tuple[str, float]:
    """Build beside pings and harmless builds. Return the output, and the most CPU time that the loop used in one."""
    busy_s = 0.0
    with ThreadPoolExecutor(1) as pool:
        costly = pool.submit(builder, engine, dockerfile)
        while not wait([costly], timeout=0.3).done:
            started_s = loop_cpu_s(engine)
            assert engine.request("GET", "/_ping")[0] == 200
            assert "Successfully built" in build(engine, "FROM scratch\nARG a=b\nLABEL a=$a\n")
            busy_s = max(busy_s, loop_cpu_s(engine) - started_s)
    return costly.result(), busy_s


def assert_only_its_build_pays(engine: Engine, builder: Callable[[Engine, str], str], dockerfile: str) -> str:
    """Check the engine's memory and its other requests during a build, and return the build's output."""
    before = peak_bytes(engine)
    output, busy_s = build_beside_others(engine, builder, dockerfile)
    growth_bytes = peak_bytes(engine) - before
    if busy_s >= BUSY_S_MAX:
        # On a busy machine, a harmless build can wait for its own worker while the loop serves the costly one. That is
        # chance, but a build that holds up the loop does so every time.
        engine.post("/build/prune?all=1")
        _, busy_s = build_beside_others(engine, builder, dockerfile)
    assert busy_s < BUSY_S_MAX
    assert "Successfully built" in output or REASON.search(output), output[-1000:]
    assert "internal error" not in output
    assert "the worker ended with status" not in output
    assert growth_bytes < GROWTH_BYTES_MAX
    assert peak_bytes(engine) < PEAK_BYTES_MAX
    return output


def test_a_slow_dockerfile_delays_no_other_and_ends_with_its_client(engine: Engine) -> None:
    with building(engine, ENDLESS):
        engine.wait_for(lambda: frontend_workers(engine))
        assert "Successfully built" in build(engine, "FROM scratch\nARG a=b\nLABEL a=$a\n")
        assert frontend_workers(engine)
    engine.wait_for(lambda: not frontend_workers(engine))


@pytest.mark.slow
@pytest.mark.parametrize(
    "dockerfile", ["FROM scratch\nENV a=x\n" + "ENV a=$a$a\n" * 60, PORTS_IN_STAGES], ids=["variable", "ports"]
)
def test_a_dockerfile_cannot_take_the_engines_memory(engine: Engine, dockerfile: str) -> None:
    before = peak_bytes(engine)
    assert "the worker exceeded its" in build(engine, dockerfile)
    assert peak_bytes(engine) - before < 64 << 20


def with_a_long_variable(doublings: int) -> str:
    return "FROM scratch\nARG a=a\n" + "ARG a=$a$a\n" * doublings + "ENV x=$a\n"


@pytest.mark.slow
def test_a_large_base_image_cannot_be_multiplied(engine: Engine) -> None:
    context = layer_of({"Dockerfile": with_a_long_variable(20).encode()})
    assert b"Successfully tagged" in engine.request("POST", "/build?t=large", context)[1]
    stages = "".join(f"FROM --platform=linux({number})/amd64 large\n" for number in range(50))
    assert "the configurations of the base images exceed 16 MiB" in build(engine, stages)


@pytest.mark.slow
def test_no_image_is_created_whose_configuration_cannot_be_read(engine: Engine) -> None:
    container = engine.out("create", "busybox", "true")
    refused = engine.cli("commit", "-c", "ENV a=x", *["-c", "ENV a=$a$a"] * 23, container, check=False)
    assert "is larger than" in refused.stderr
    assert "is larger than" in build(engine, with_a_long_variable(22))


@pytest.mark.slow
def test_an_error_is_short_whatever_it_quotes(engine: Engine, tmp_path: Path) -> None:
    install_buildx(engine)
    comments = f"# {'x' * 1000}\n" * 200
    (tmp_path / "Dockerfile").write_text("FROM scratch\nARG a=a\n" + "ARG a=$a$a\n" * 20 + "STOPSIGNAL $a\n" + comments)
    failed = engine.cli("buildx", "build", str(tmp_path), check=False)
    assert "characters left out" in failed.stderr
    assert ">>> STOPSIGNAL $a" in failed.stderr


@pytest.mark.slow
def test_an_ignore_file_that_the_client_refuses_gives_a_reason(engine: Engine, tmp_path: Path) -> None:
    install_buildx(engine)
    (tmp_path / "Dockerfile").write_text(COSTLY["many missing sources"])
    (tmp_path / ".dockerignore").write_text("".join(f"{'x' * 45}{number}/y\n" for number in range(19_000)))
    assert REASON.search(engine.cli("buildx", "build", str(tmp_path), check=False).stderr)


@pytest.mark.parametrize("url", ["http://[a/b", "http://xn--a/b", "https://[a/b.git"])
def test_a_malformed_url_is_the_fault_of_its_dockerfile(engine: Engine, url: str) -> None:
    assert "unable to parse" in build(engine, f"FROM scratch\nADD {url} /b\n")


@pytest.mark.slow
def test_the_log_has_no_long_names_or_paths_of_steps(engine: Engine) -> None:
    """The engine also keeps them in memory, for as long as the step is cached."""
    dockerfile = "FROM busybox\nARG a=q\n" + "ARG a=$a$a\n" * 15 + "COPY --from=busybox /$a* /x/\n"
    assert "Successfully built" in build_with_buildx(engine, dockerfile)
    log = engine.replay("log", "--json").stdout
    assert ("q" * 100 in log, "q" * 10_000 in log) == (True, False)


def test_deep_nesting_is_an_error(engine: Engine) -> None:
    assert "nested too deeply" in build(engine, "FROM scratch\nENV a=" + "${b:-" * 12_000)


@pytest.mark.slow
def test_the_changes_of_a_commit_have_the_same_limits(engine: Engine) -> None:
    container = engine.out("create", "busybox", "true")
    refused = engine.cli("commit", "-c", "ENV a=x", *["-c", "ENV a=$a$a"] * 60, container, check=False)
    assert "the worker exceeded its" in refused.stderr


@pytest.mark.slow
@pytest.mark.parametrize("builder", [pytest.param(build, marks=pytest.mark.long), build_with_buildx])
@pytest.mark.parametrize("name", COSTLY)
def test_known_costly_dockerfiles(engine: Engine, builder: Callable[[Engine, str], str], name: str) -> None:
    assert_only_its_build_pays(engine, builder, COSTLY[name])


@pytest.mark.long
@pytest.mark.parametrize(
    ("dockerfile", "limit"),
    [(ENDLESS, "30 s of CPU time"), ("FROM busybox\n" + ALL_PORTS * 5_000, "30 s of CPU time|512 MiB")],
    ids=["variable", "ports"],
)
def test_a_dockerfile_that_never_ends_is_stopped(engine: Engine, dockerfile: str, limit: str) -> None:
    """Ports take both time and memory. The machine's speed decides which limit comes first."""
    assert re.search(f"limit of ({limit})", assert_only_its_build_pays(engine, build, dockerfile))


@pytest.mark.slow
@pytest.mark.parametrize("builder", [build, build_with_buildx])
@pytest.mark.parametrize("number", range(sample_size(1, long=50)))
def test_generated_dockerfiles(engine: Engine, builder: Callable[[Engine, str], str], number: int) -> None:
    choices = random.Random(f"{SEED}/{builder.__name__}/{number}")
    start = "FROM busybox AS a\nENV a=xx\n" + "ENV a=$a$a\n" * choices.choice((0, 8, 14, 18))
    lines = (f"{line}\n" * choices.choice((1, 5, 20, 300)) for line in choices.choices(MULTIPLIERS, k=3))
    assert_only_its_build_pays(engine, builder, start + "".join(lines))
