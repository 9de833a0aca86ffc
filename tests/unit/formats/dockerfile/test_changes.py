"""`--change`: instructions and the resulting configuration."""

import pytest

from engine.aggregates.values.container.config import ContainerConfig, HealthConfig
from engine.formats.dockerfile.changes import apply_changes
from engine.lib.errors import Rejected


def after(*instructions: str, config: ContainerConfig | None = None) -> ContainerConfig:
    return apply_changes(config or ContainerConfig(), instructions)


def test_commands_have_a_list_form_and_a_shell_form() -> None:
    assert after('CMD ["sh", "-c", "x"]').cmd == ("sh", "-c", "x")
    assert after("cmd echo $HOME").cmd == ("/bin/sh", "-c", "echo $HOME")
    assert after('ENTRYPOINT ["/init"]').entrypoint == ("/init",)
    assert after("ENTRYPOINT [not a list").entrypoint == ("/bin/sh", "-c", "[not a list")


def test_environment_is_set_replaced_and_expanded() -> None:
    config = after("ENV A=1 B='two words' C=\"$A x\"", "ENV A=3", "ENV OLD the old form", "ENV P=${PATH:-/bin}:/x")
    assert config.env == ("A=3", "B=two words", "C= x", "OLD=the old form", "P=/bin:/x")
    assert after("ENV D=${A}-$A", config=config).env[-1] == "D=3-3"  # type: ignore[index]  # it is set


def test_an_unset_variable_stays_unset() -> None:
    config = after("ENV A=${UNSET-default} SET=1", config=ContainerConfig(env=("UNSET", "SET")))
    assert config.env == ("UNSET", "SET=1", "A=default")


def test_values_are_expanded_as_in_a_dockerfile() -> None:
    config = after('ENV B=b.txt Q="it\'s"', "LABEL stem=${B%.txt} default=${U-d} twice=$Q$Q quoted=\"'$B'\"")
    assert config.labels == {"stem": "b", "default": "d", "twice": "it'sit's", "quoted": "'b.txt'"}
    assert after("ENV D=/data", 'VOLUME ["$D"]').volumes == {"/data": {}}
    assert after("LABEL a=1 \\\n  b=2").labels == {"a": "1", "b": "2"}


def test_an_entrypoint_drops_only_an_inherited_command() -> None:
    old = ContainerConfig(cmd=("old",))
    assert after('ENTRYPOINT ["init"]', config=old).cmd is None
    assert after('CMD ["new"]', 'ENTRYPOINT ["init"]', config=old).cmd == ("new",)


def test_labels_ports_volumes_and_other_instructions_are_applied() -> None:
    config = after(
        'LABEL a=b "c d"="e f"', "EXPOSE 80 53/udp 8000-8002", 'VOLUME ["/data"]', "VOLUME /x /y", "USER 1:2",
        "WORKDIR /srv", "WORKDIR app", "STOPSIGNAL SIGQUIT", "ONBUILD RUN make",
    )  # fmt: skip
    assert config.labels == {"a": "b", "c d": "e f"}
    assert config.exposed_ports == {f"{port}/tcp": {} for port in (80, 8000, 8001, 8002)} | {"53/udp": {}}
    assert config.volumes == {"/data": {}, "/x": {}, "/y": {}}
    assert (config.user, config.working_dir, config.stop_signal) == ("1:2", "/srv/app", "SIGQUIT")
    assert config.on_build == ("RUN make",)


def test_health_checks() -> None:
    assert after("HEALTHCHECK --interval=1m30s --retries=2 CMD curl -f x").healthcheck == HealthConfig(
        test=("CMD-SHELL", "curl -f x"), interval=90_000_000_000, retries=2
    )
    assert after('HEALTHCHECK CMD ["true"]').healthcheck == HealthConfig(test=("CMD", "true"))
    assert after("HEALTHCHECK NONE").healthcheck == HealthConfig(test=("NONE",))


@pytest.mark.parametrize(
    ("instruction", "message"),
    [
        ("RUN make", "RUN is not a valid change command"),
        ("FROM scratch", "FROM is not a valid change command"),
        ("EXPOSE http", "invalid containerPort: http"),
        ("EXPOSE 70000", "invalid containerPort: 70000"),
        ("STOPSIGNAL SIGNOTHING", "invalid signal: SIGNOTHING"),
        ("ENV a=b c", "can't find = in"),
        ("ONBUILD FROM x", "isn't allowed as an ONBUILD trigger"),
        ("HEALTHCHECK RUN x", 'Unknown type "RUN" in HEALTHCHECK (try CMD)'),
        ("HEALTHCHECK --interval=1us CMD x", "cannot be less than 1ms"),
        ("HEALTHCHECK --interval=-5s CMD x", "cannot be less than 1ms"),
        (f"HEALTHCHECK --interval={2**70}ns CMD x", "time: invalid duration"),
        (f"HEALTHCHECK --timeout={'9' * 400}h CMD x", "time: invalid duration"),
    ],
)
def test_invalid_changes_are_refused(instruction: str, message: str) -> None:
    with pytest.raises(Rejected) as refused:
        after(instruction)
    assert message in refused.value.message
