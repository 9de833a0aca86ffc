"""Keeps the arguments of a container and of its health check, and the values of its labels, out of the log. Pure.

Compose, Kubernetes and Nomad expand `--requirepass $PASSWORD` before the engine sees it. So the log has only the name
of each program, followed by one placeholder. Dashboards and proxies take keys as labels. The complete values are stored
beside the configuration, encrypted.
"""

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.encrypted import PLACEHOLDER

_READABLE_PREFIXES = ("com.docker.compose.", "com.docker.stack.", "com.docker.swarm.", "ishmael.")
_READABLE_LABELS = frozenset(
    {
        "com.hashicorp.nomad.alloc_id",
        "com.hashicorp.nomad.task_name",
        "io.kubernetes.container.name",
        "io.kubernetes.pod.name",
        "io.kubernetes.pod.namespace",
        "io.kubernetes.pod.uid",
    }
)
"""The labels whose values the engine or `replay` reads."""

Words = tuple[str, ...] | None


class ConfigSecrets(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The parts of a container's configuration that are stored encrypted.

    Attributes:
        health_test: The `test` of the health check.
        labels: Only the labels whose values are secret.
    """

    entrypoint: Words = None
    cmd: Words = None
    health_test: Words = None
    labels: Mapping[str, str] = {}


def split_config(
    config: ContainerConfig, image_labels: Mapping[str, str] | None = None
) -> tuple[ContainerConfig, ConfigSecrets | None]:
    """Return a configuration with placeholders, and the values that they stand for; None if it needs none.

    A label that is the same in `image_labels` stays readable, because the log has those of the image anyway.
    """
    test = config.healthcheck.test if config.healthcheck else None
    labels = {
        name: value
        for name, value in (config.labels or {}).items()
        if value not in ("", (image_labels or {}).get(name)) and may_be_secret(name)
    }
    secrets = ConfigSecrets(entrypoint=config.entrypoint, cmd=config.cmd, health_test=test, labels=labels)
    placeholders = ConfigSecrets(
        entrypoint=_masked(config.entrypoint, readable=1),
        cmd=_masked(config.cmd, readable=0 if config.entrypoint else 1),
        # The first word is the kind of the check. A line for a shell has no program that could be told apart.
        health_test=_masked(test, readable=2 if test and test[0] == "CMD" else 1),
        labels=dict.fromkeys(labels, PLACEHOLDER),
    )
    if placeholders == secrets:
        return config, None
    return joined_config(config, placeholders), secrets


def joined_config(config: ContainerConfig, secrets: ConfigSecrets) -> ContainerConfig:
    """Return a configuration with these values in place of its own."""
    return replace(
        config,
        entrypoint=secrets.entrypoint,
        cmd=secrets.cmd,
        healthcheck=config.healthcheck and replace(config.healthcheck, test=secrets.health_test),
        labels=config.labels and {**config.labels, **secrets.labels},
    )


def may_be_secret(label: str) -> bool:
    """Return whether the value of a container's label with this name is encrypted in the log."""
    return not label.startswith(_READABLE_PREFIXES) and label not in _READABLE_LABELS


def _masked(words: Words, *, readable: int) -> Words:
    if words is None or len(words) <= readable:
        return words
    return (*words[:readable], PLACEHOLDER)
