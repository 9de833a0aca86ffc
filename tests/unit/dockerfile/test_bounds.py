"""For any input, the result is a graph or an error, within limited time and memory."""

from __future__ import annotations

import time
import tracemalloc

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from engine.errors import Rejected
from engine.llb.graph import from_definition, to_definition
from tests.unit.dockerfile.support import build_text

pytestmark = pytest.mark.slow

KEYWORDS = (
    "FROM RUN CMD LABEL MAINTAINER EXPOSE ENV ADD COPY ENTRYPOINT VOLUME USER WORKDIR ARG ONBUILD STOPSIGNAL "
    "HEALTHCHECK SHELL"
).split()
PIECES = (
    "$a ${a:-$b} ${a#*x} ${a//x/y} ${ ' \" \\ ` <<E <<-'E' [\"a\"] [1] a=b -- --x --from=s --link --chmod=u+x "
    "--mount=from=s --mount=type=secret,id=a --platform=$TARGETPLATFORM . / ../x https://a/b https://a/b.git?x=y "
    "s busybox scratch triggers as 80-90/udp 1:2 # # \x00 é \ud83d NONE CMD * [ ] , ; = E"
).split()
LINES = st.builds(
    lambda keyword, pieces, end: " ".join((keyword, *pieces)) + end,
    st.sampled_from(KEYWORDS),
    st.lists(st.sampled_from(PIECES), max_size=5),
    st.sampled_from(["\n", "\n", "\n", "\\\n", "\n\n", "\r\n", ""]),
)


def build_whatever(data: bytes) -> None:
    """The result is a graph that can be read again, or an error for the user."""
    try:
        graph = build_text(data).graph
    except Rejected:
        return
    assert from_definition(to_definition(graph)).vertices == graph.vertices


@settings(max_examples=300, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(LINES, max_size=8).map(lambda lines: "FROM busybox AS s\n" + "".join(lines)))
def test_any_instructions(text: str) -> None:
    build_whatever(text.encode(errors="surrogatepass"))


@settings(max_examples=200, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.binary(max_size=200))
def test_any_bytes(data: bytes) -> None:
    build_whatever(data)
    build_whatever(b"FROM busybox\n" + data)


BOMBS = {
    "a variable that doubles": "FROM busybox\nENV a=xxxxxxxxxx\n" + "ENV a=$a$a\n" * 60,
    "a long variable in each history line": "FROM busybox\nENV a=x\n" + "ENV a=$a$a\n" * 19 + "LABEL a=$a\n" * 5_000,
    "a long environment in each step": "FROM busybox\nENV a=x\n" + "ENV a=$a$a\n" * 19 + "RUN b\n" * 5_000,
    "nested substitutions": "FROM busybox\nENV a=" + "${b:-" * 12_000,
    "nested triggers": "FROM busybox\n" + "ONBUILD " * 8_000,
    "nested JSON": "FROM busybox\nRUN " + "[" * 60_000,
    "all ports, often": "FROM busybox\n" + "EXPOSE 0-65535 0-65535/udp 0-65535/sctp\n" * 5_000,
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


@pytest.mark.parametrize("text", BOMBS.values(), ids=BOMBS)
def test_small_files_take_little_time_and_memory(text: str) -> None:
    started = time.process_time()
    build_whatever(text.encode())
    assert time.process_time() - started < 20


@pytest.mark.parametrize("name", ["a long variable in each history line", "a long environment in each step"])
def test_memory_is_bounded(name: str) -> None:
    tracemalloc.start()
    try:
        build_whatever(BOMBS[name].encode())
        assert tracemalloc.get_traced_memory()[1] < 1 << 30
    finally:
        tracemalloc.stop()
