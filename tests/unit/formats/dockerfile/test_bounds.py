"""For any input, the result is a graph or an error. tests/e2e/builder/test_costly_dockerfiles.py has the limits."""

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from engine.formats.llb.graph import from_definition, to_definition
from engine.lib.errors import Rejected
from tests.unit.formats.dockerfile.support import build_text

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
def test_any_instructions_are_built_or_refused(text: str) -> None:
    build_whatever(text.encode(errors="surrogatepass"))


@settings(max_examples=200, deadline=None, suppress_health_check=list(HealthCheck))
@given(st.binary(max_size=200))
def test_any_bytes_are_built_or_refused(data: bytes) -> None:
    build_whatever(data)
    build_whatever(b"FROM busybox\n" + data)
