"""The result of a Dockerfile: steps, their names, the image's configuration, and the error messages."""

import json

import pytest

from engine.formats.dockerfile.interface import (
    DockerfileError,
    ExternalFrontend,
    Outcome,
    ResolveImages,
    UnsupportedError,
)
from engine.formats.llb.operations import Copy, Exec, File, MountType, Network, Source
from engine.lib.errors import Reason, Rejected
from tests.unit.formats.dockerfile.support import build_text, lines_of

PARSE_ERROR = "dockerfile parse error on line"


def test_steps_have_buildkits_names() -> None:
    """The names that `docker build` prints."""
    built = build_text("FROM busybox AS one\nRUN make\nWORKDIR /app\nFROM scratch\nCOPY --from=one /app /\n")
    digest = built.operations[0]
    assert isinstance(digest, Source)
    assert built.names == [
        f"[one 1/3] FROM {digest.identifier.removeprefix('docker-image://')}",
        "[one 2/3] RUN make",
        "[one 3/3] WORKDIR /app",
        "[stage-1 1/1] COPY --from=one /app /",
    ]


def test_only_the_files_that_a_copy_names_are_asked_for() -> None:
    built = build_text("FROM scratch\nCOPY a b/ /x/\n", files={"local://context/.dockerignore": b"b/c\n!d"})
    source = built.operations[0]
    assert isinstance(source, Source)
    assert source.attributes == {
        "local.session": "session",
        "local.followpaths": '["a","b"]',
        "local.excludepatterns": '["b/c","!d"]',
        "local.sharedkeyhint": "context",
    }


def test_mounts_of_a_run() -> None:
    built = build_text(
        "FROM busybox\nRUN --network=none --mount=type=cache,target=/c,sharing=locked --mount=type=secret,id=s,env=S "
        "--mount=type=ssh --mount=type=tmpfs,target=/t,size=1m --mount=source=src,target=/src make\n"
    )
    run = built.operations[-1]
    assert isinstance(run, Exec)
    assert run.network == Network.NONE
    assert [(mount.dest, mount.type) for mount in run.mounts] == [
        ("/", MountType.BIND),
        ("/c", MountType.CACHE),
        ("/src", MountType.BIND),
        ("/t", MountType.TMPFS),
        ("/run/buildkit/ssh_agent.0", MountType.SSH),
    ]
    assert [(secret.id, secret.name) for secret in run.secret_env] == [("s", "S")]


def test_all_images_are_asked_for_at_once() -> None:
    built = build_text("FROM busybox\nFROM alpine\nCOPY --from=debian /a /b\nCOPY --from=0 /a /c\n")
    (question,) = [asked_for for asked_for in built.questions if isinstance(asked_for, ResolveImages)]
    assert [image.reference for image in question.images] == [
        "docker.io/library/busybox:latest",
        "docker.io/library/alpine:latest",
        "docker.io/library/debian:latest",
    ]


def test_the_configuration_merges_the_base_images_with_the_dockerfiles() -> None:
    built = build_text(
        "FROM custom\nARG VERSION=1\nENV V=$VERSION\nLABEL c=d\nEXPOSE 80 53/udp\nVOLUME /data\nWORKDIR logs\n"
        'STOPSIGNAL SIGINT\nHEALTHCHECK --interval=90s CMD check\nCMD ["run"]\n'
    )
    assert built.config == {
        "User": "app",
        "ExposedPorts": {"53/udp": {}, "80/tcp": {}},
        "Env": ["PATH=/usr/bin:/bin", "V=1"],
        "Entrypoint": ["/entry"],
        "Cmd": ["run"],
        "Volumes": {"/data": {}},
        "WorkingDir": "/srv/logs",
        "Labels": {"a": "b", "c": "d"},
        "StopSignal": "SIGINT",
        "ArgsEscaped": True,
        "Healthcheck": {"Test": ["CMD-SHELL", "check"], "Interval": 90_000_000_000},
        "Shell": ["/bin/bash", "-c"],
    }
    assert [entry["created_by"] for entry in built.image["history"]][-2:] == [
        "HEALTHCHECK {Test:[CMD-SHELL check] Interval:1m30s Timeout:0s StartPeriod:0s StartInterval:0s Retries:0}",
        'CMD ["run"]',
    ]


def test_triggers_run_before_the_stages_own_steps() -> None:
    built = build_text("FROM triggers\nRUN own\n")
    assert [name.partition("] ")[2] for name in built.names if "internal" not in name][1:] == [
        "ONBUILD RUN echo trigger",
        "ONBUILD COPY a /b",
        "RUN own",
    ]
    assert "OnBuild" not in built.config


def test_heredocs_are_files_and_commands() -> None:
    built = build_text("FROM busybox\nRUN <<EOF\nmake\nEOF\nCOPY <<a <<'b' /x/\n$PATH\na\n$PATH\nb\n")
    (run,) = [operation for operation in built.operations if isinstance(operation, Exec)]
    assert run.process is not None
    assert run.process.args == ("/bin/sh", "-c", "make\n")
    files = [operation.actions[0].mkfile for operation in built.operations if isinstance(operation, File)]
    assert [file.data for file in files if file] == [b"/usr/bin:/bin\n", b"$PATH\n"]


def test_each_platform_has_a_graph() -> None:
    built = build_text("FROM scratch\nARG TARGETARCH\nENV A=$TARGETARCH\n", {"platform": "linux/arm64,linux/amd64"})
    assert isinstance(built.outcome, Outcome)
    assert built.outcome.multi_platform
    assert [image.id for image in built.outcome.images] == ["linux/arm64", "linux/amd64"]
    assert built.config["Env"][-1] == "A=arm64"


def test_another_frontend_is_left_to_the_engine() -> None:
    """`# syntax=docker/dockerfile` selects this frontend, up to its own version."""
    assert isinstance(build_text("# syntax=docker/dockerfile:1.4\nFROM scratch\n").outcome, Outcome)
    other = build_text("# syntax=example.org/mine:2 extra\nANYTHING\n").outcome
    assert isinstance(other, ExternalFrontend)
    assert (other.image, other.options["cmdline"]) == ("example.org/mine:2", "example.org/mine:2 extra")


def test_copy_link_is_merged_onto_the_stage() -> None:
    built = build_text("FROM busybox\nCOPY --link a /b\n")
    (copying,) = [operation for operation in built.operations if isinstance(operation, File)]
    assert copying.actions[0].input == -1
    assert isinstance(copying.actions[0].copy, Copy)
    assert built.names[-1] == "[2/2] LINK COPY --link a /b"


@pytest.mark.parametrize(
    ("text", "message", "places"),
    [
        ("", "the Dockerfile cannot be empty", []),
        ("# only a comment\n", "file with no instructions", [[1]]),
        ("FROM alpine\nRUM x\n", f"{PARSE_ERROR} 2: unknown instruction: RUM (did you mean RUN?)", [[2]]),
        ("FROM alpine\nCOPY --form=x a b\n", f"{PARSE_ERROR} 2: unknown flag: --form (did you mean from?)", [[2]]),
        ("FROM busybox\nRUN <<EOF\nx\n", "unterminated heredoc", [[2, 3]]),
        ("FROM busybox\nENV \\\n a\n", "ENV must have two arguments", [[2, 3]]),
        ("FROM nothing\n", "nothing: docker.io/library/nothing:latest: not found", [[1]]),
        ("FROM busyboxx\n", "busyboxx: docker.io/library/busyboxx:latest: not found (did you mean busybox?)", [[1]]),
        ("FROM busybox\nUSER ${x:?say who}\n", "failed to process \"${x:?say who}\": x: say who", [[2]]),
        (
            "FROM alpine AS b\nCOPY --from=c x y\nFROM alpine AS c\nCOPY --from=b x y\n",
            "circular dependency detected on stage: b",
            [[2], [4]],
        ),
        (
            "FROM alpine AS b\nCOPY --from=c x y\nFROM b AS c\n",
            'cannot copy from stage "c", it needs to be defined before current stage "b"',
            [[2]],
        ),
    ],
)  # fmt: skip
def test_errors_name_their_lines(text: str, message: str, places: list[list[int]]) -> None:
    """BuildKit's messages, with the same positions."""
    with pytest.raises(DockerfileError) as raised:
        build_text(text)
    assert str(raised.value) == message
    assert lines_of(raised.value.ranges) == places


def test_check_reports_all_findings_at_once() -> None:
    """`docker build --check` also works for a file with an error."""
    text = (
        "FROM busybox as one\nMAINTAINER me\nCMD x\nENV a b\nCOPY $from /x\nWORKDIR here\nEXPOSE 80/TCP\nUSER ${x?}\n"
    )
    outcome = build_text(text, {"requestid": "frontend.lint"}).outcome
    assert isinstance(outcome, Outcome)
    document = json.loads(outcome.metadata["result.json"])
    assert [warning["ruleName"] for warning in document["warnings"]] == [
        "FromAsCasing",
        "MaintainerDeprecated",
        "JSONArgsRecommended",
        "LegacyKeyValueFormat",
        "UndefinedVar",
        "WorkdirRelativePath",
        "ExposeProtoCasing",
        "UndefinedVar",
    ]
    assert document["buildError"]["location"] == {"ranges": [{"start": {"line": 8}, "end": {"line": 8}}]}
    assert outcome.metadata["result.statuscode"] == b"1"
    assert (
        outcome.metadata["result.txt"]
        .decode()
        .startswith(
            "\nWARNING: FromAsCasing - https://docs.docker.com/go/dockerfile/rule/from-as-casing/\n"
            "'as' and 'FROM' keywords' casing do not match\nDockerfile:1\n--------------------\n"
            "   1 | >>> FROM busybox as one\n"
        )
    )


def test_rules_can_be_left_out() -> None:
    assert build_text("FROM busybox as one\nCMD x\n").rules == ["FromAsCasing", "JSONArgsRecommended"]
    assert build_text("# check=skip=FromAsCasing\nFROM busybox as one\nCMD x\n").rules == ["JSONArgsRecommended"]
    assert build_text("FROM busybox as one\n# check=skip=all\nCMD x\n").rules == ["FromAsCasing"]
    with pytest.raises(DockerfileError, match="lint violation found for rules: JSONArgsRecommended"):
        build_text("# check=error=true\nFROM busybox\nCMD x\n")


def test_call_outline_lists_the_parameters_of_a_target() -> None:
    text = "ARG A=1\nFROM busybox AS one\n# V the version\nARG V=$A\nRUN --mount=type=secret,id=s,required=true x\n"
    outcome = build_text(text, {"requestid": "frontend.outline"}).outcome
    assert isinstance(outcome, Outcome)
    assert outcome.metadata["result.txt"].decode() == (
        "TARGET: one\n\nBUILD ARG   VALUE   DESCRIPTION\nV                   the version\n\n"
        "SECRET   REQUIRED\ns        true\n\n"
    )


def test_a_context_is_optional_but_a_broken_one_is_an_error() -> None:
    assert build_text("FROM busybox", no_context=Reason.NOT_FOUND).names
    with pytest.raises(Rejected, match="no context"):
        build_text("FROM busybox\nCOPY . /", no_context=Reason.SYSTEM)


def test_a_missing_capability_is_named_unless_another_frontend_may_have_it() -> None:
    options = {"frontend.caps": "new+forward"}
    assert isinstance(build_text("# syntax=other\n", options).outcome, ExternalFrontend)
    with pytest.raises(UnsupportedError) as refused:
        build_text("FROM scratch", options)
    assert (refused.value.kind, refused.value.name) == ("FrontendCap", "new")
