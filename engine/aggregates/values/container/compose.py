"""Reads the labels that Compose puts on its containers. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from engine.gocompat import regexp

COMPOSE = "com.docker.compose."
PROJECT_LABEL = COMPOSE + "project"
SERVICE_LABEL = COMPOSE + "service"
CONFIG_HASH_LABEL = COMPOSE + "config-hash"
DEPENDS_ON_MAX = 256
_PROJECT_NAME = regexp.compile(r"[a-zA-Z0-9][\w.-]{0,254}")


def is_one_off(labels: Mapping[str, str] | None) -> bool:
    """Return whether `compose run` has created the container."""
    return (labels or {}).get(COMPOSE + "oneoff") == "True"


def project_of(labels: Mapping[str, str] | None) -> str:
    """Return the project of a service's container, or "" for any other container."""
    labels = labels or {}
    project = labels.get(PROJECT_LABEL, "")
    # Compose also labels the images that it builds, but not with a hash.
    is_service = CONFIG_HASH_LABEL in labels and not is_one_off(labels)
    return project if is_service and _PROJECT_NAME.fullmatch(project) else ""


def depends_on(labels: Mapping[str, str] | None) -> dict[str, str]:
    """Return the services that a container of Compose waits for, each with the condition; the first DEPENDS_ON_MAX."""
    listed = (labels or {}).get(COMPOSE + "depends_on", "").split(",", DEPENDS_ON_MAX)[:DEPENDS_ON_MAX]
    entries = (entry.split(":", 2) for entry in listed if entry)
    return {service: rest[0] if rest else "" for service, *rest in entries}
