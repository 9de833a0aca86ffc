"""Which words of a container's command and health check stay readable in the log."""

import pytest

from engine.aggregates.values.container.config import ContainerConfig, HealthConfig
from engine.aggregates.values.container.secrets import joined_config, split_config


def checked_by(*test: str) -> ContainerConfig:
    return ContainerConfig(healthcheck=HealthConfig(test=test, retries=2))


@pytest.mark.parametrize(
    ("config", "readable"),
    [
        (ContainerConfig(cmd=("redis", "-a", "p")), ContainerConfig(cmd=("redis", "<sealed>"))),
        (ContainerConfig(entrypoint=("redis",), cmd=("p",)), ContainerConfig(entrypoint=("redis",), cmd=("<sealed>",))),
        (ContainerConfig(entrypoint=("sh", "-c", "p")), ContainerConfig(entrypoint=("sh", "<sealed>"))),
        (checked_by("CMD", "redis-cli", "-a", "p"), checked_by("CMD", "redis-cli", "<sealed>")),
        (checked_by("CMD-SHELL", "A=p redis-cli"), checked_by("CMD-SHELL", "<sealed>")),
        (
            ContainerConfig(
                labels={"annotation.a": "p", "homepage.widget.key": "p", "empty": "", "ishmael.keep": "true"}
            ),
            ContainerConfig(
                labels={
                    "annotation.a": "<sealed>",
                    "homepage.widget.key": "<sealed>",
                    "empty": "",
                    "ishmael.keep": "true",
                }
            ),
        ),
    ],
)
def test_only_programs_and_the_engines_labels_stay_readable(config: ContainerConfig, readable: ContainerConfig) -> None:
    public, secrets = split_config(config)
    assert public == readable
    assert secrets is not None
    assert joined_config(public, secrets) == config


@pytest.mark.parametrize("config", [ContainerConfig(cmd=("sh",), labels={"ishmael.keep": "b"}), checked_by("NONE")])
def test_a_container_without_arguments_needs_no_encryption(config: ContainerConfig) -> None:
    assert split_config(config) == (config, None)
