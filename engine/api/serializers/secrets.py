"""Secrets and configs in Docker's format. Source: Engine API `Secret`, `Config`, `SecretSpec`, `ConfigSpec`."""

import base64
import binascii
from collections.abc import Mapping
from typing import Any, override

import msgspec

from engine.aggregates.swarm.task_file import FileState
from engine.aggregates.values.swarm.cluster import Driver
from engine.api.serializers.swarm import meta
from engine.lib.errors import Reason, Rejected


class DriverBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A secret's driver, or a templating driver."""

    name: str = ""
    options: Mapping[str, str] | None = None

    @property
    def stored(self) -> Driver:
        return Driver(name=self.name, options=dict(self.options or {}))


class ContentBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """`SecretSpec` and `ConfigSpec`, whose data is in base64."""

    name: str = ""
    labels: Mapping[str, str] | None = None
    data: str | None = None
    driver: DriverBody | None = None
    templating: DriverBody | None = None

    @override
    def __repr__(self) -> str:
        return f"ContentBody({self.name})"

    @property
    def value(self) -> bytes | None:
        """The decoded data; None if the client sent none. Raises Rejected if it is not base64."""
        if self.data is None:
            return None
        try:
            return base64.b64decode(self.data, validate=True)
        except (binascii.Error, ValueError) as error:
            raise Rejected(Reason.INVALID, "invalid JSON: illegal base64 data") from error


def file(state: FileState) -> dict[str, Any]:
    """Return a secret or a config. The response never contains an encrypted value."""
    spec: dict[str, Any] = {"Name": state.name, "Labels": dict(state.labels)}
    if isinstance(state.value, bytes):
        spec["Data"] = base64.b64encode(state.value).decode()
    for field, driver in (("Driver", state.driver), ("Templating", state.templating)):
        if driver is not None:
            spec[field] = {"Name": driver.name, **({"Options": dict(driver.options)} if driver.options else {})}
    return {"ID": state.id, **meta(state.version, state.created_at, state.updated_at), "Spec": spec}
