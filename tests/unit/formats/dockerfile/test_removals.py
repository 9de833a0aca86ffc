"""`--unset`, `FROM --reset` and the other changes of the language since version 1.26."""

import pytest

from engine.formats.dockerfile.frontend import is_builtin
from engine.formats.dockerfile.interface import DockerfileError
from engine.formats.dockerfile.syntax.instructions import RESET_KEYS
from engine.formats.dockerfile.syntax.shell_words import expand
from engine.formats.llb.operations import Exec, Process
from tests.unit.formats.dockerfile.support import Built, build_text

BASE = """FROM scratch AS base
CMD ["a"]
ENTRYPOINT ["b"]
ENV A=1 B=2
EXPOSE 80
HEALTHCHECK CMD true
LABEL one=1 two=2
SHELL ["/sh"]
STOPSIGNAL 9
USER 5
VOLUME /data/ /logs
WORKDIR /app
"""
FIELDS = {
    "cmd": "Cmd", "entrypoint": "Entrypoint", "env": "Env", "expose": "ExposedPorts", "healthcheck": "Healthcheck",
    "label": "Labels", "shell": "Shell", "stopsignal": "StopSignal", "user": "User", "volume": "Volumes",
    "workdir": "WorkingDir",
}  # fmt: skip


def last_process(built: Built) -> Process:
    operation = built.operations[-1]
    assert isinstance(operation, Exec) and operation.process is not None
    return operation.process


def test_unset_removes_variables_arguments_labels_and_volumes() -> None:
    removals = "ARG C=3 N=A\nENV --unset $N C\nLABEL --unset one missing\nVOLUME --unset /data\nRUN true\n"
    built = build_text(f"{BASE}FROM base\n{removals}")
    assert built.config["Env"][1:] == ["B=2"]
    assert last_process(built).env[1:] == ("B=2", "N=A")
    assert (built.config["Labels"], built.config["Volumes"]) == ({"two": "2"}, {"/logs": {}})
    assert [entry["created_by"] for entry in built.image["history"][-4:]] == [
        "ENV --unset A C",
        "LABEL --unset one missing",
        "VOLUME --unset [/data]",
        "RUN |1 N=A /sh true # buildkit",
    ]


def test_unset_works_as_a_trigger_and_can_be_switched_off() -> None:
    built = build_text(f"{BASE}ONBUILD ENV --unset A\nFROM base\nENV --unset=false C=3\n")
    assert built.config["Env"][1:] == ["B=2", "C=3"]


@pytest.mark.parametrize("key", FIELDS)
def test_reset_clears_one_setting(key: str) -> None:
    inherited = build_text(f"{BASE}FROM base\n").config
    config = build_text(f"{BASE}FROM --reset={key} base\n").config
    assert [name for name in inherited if config.get(name) != inherited[name]] == [FIELDS[key]]


def test_reset_of_all_leaves_the_default_path_and_does_not_change_the_base() -> None:
    assert {*FIELDS, "onbuild"} == set(RESET_KEYS)
    text = f"{BASE}ONBUILD RUN false\nFROM --reset=all base AS reset\nRUN true\n"
    built = build_text(text)
    process = last_process(built)
    assert built.config == {"Env": list(process.env)}
    assert (len(process.env), process.cwd, process.user) == (1, "/", "")
    assert not any("false" in name for name in built.names)
    assert build_text(f"{text}FROM base\nCOPY --from=reset / /\n").config["Labels"] == {"one": "1", "two": "2"}


def test_an_argument_before_the_first_stage_can_disable_triggers() -> None:
    text = "ARG BUILDKIT_DISABLE_ONBUILD=true\nFROM scratch AS base\nONBUILD USER 5\nFROM base\n"
    assert "User" not in build_text(text).config
    assert build_text(text, {"build-arg:BUILDKIT_DISABLE_ONBUILD": "0"}).config["User"] == "5"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("FROM --reset=ENV scratch", r'invalid FROM --reset value: "ENV" \(did you mean env\?\)'),
        ("FROM --reset=user, scratch", 'invalid FROM --reset value: ""'),
        ("FROM scratch\nENV --unset A=1", "ENV --unset does not accept values: A=1"),
        ("FROM scratch\nLABEL --unset", "LABEL --unset requires at least one argument"),
        ("FROM scratch\nENV --unset $NONE", "ENV --unset names can not be blank"),
        ("FROM scratch\nARG --unset A", "unknown flag: --unset"),
        ("FROM scratch\nSTOPSIGNAL --unset 9", "unknown flag: --unset"),
        ("ARG BUILDKIT_DISABLE_ONBUILD=yes\nFROM scratch", "invalid BUILDKIT_DISABLE_ONBUILD value"),
    ],
)
def test_a_wrong_removal_is_refused(text: str, message: str) -> None:
    with pytest.raises(DockerfileError, match=message):
        build_text(text)


def test_only_a_later_version_runs_the_real_frontend() -> None:
    for tag in ("", ":1", ":latest", ":labs", ":1-labs", ":1.4", ":1.29", ":1.29.0-labs", ":1.0-experimental"):
        assert is_builtin(f"docker/dockerfile{tag}")
    for tag in (":1.29.1", ":1.30", ":1.100-labs", ":2"):
        assert not is_builtin(f"docker.io/docker/dockerfile{tag}")


def test_escapes_stay_in_the_name_of_a_step_and_in_a_quoted_pattern() -> None:
    command = r"""RUN printf "a\nb\"" \$A 'c\d'"""
    assert build_text(f"FROM scratch\n{command}\n").names[-1].endswith(command)
    assert expand(r"${A#'a\'}", {"A": r"a\b"}).text == "b"


def test_the_history_has_a_valid_expose_instruction() -> None:
    assert build_text("FROM scratch\nEXPOSE 80 53/udp").image["history"][-1]["created_by"] == "EXPOSE 53/udp 80/tcp"
