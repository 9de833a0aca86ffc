"""The messages of NRI that the engine uses. Source: containerd/nri pkg/api/api.proto (v1alpha1).

Adjustments that the engine refuses are read as bytes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

from engine.build.wire import Message

SERVICE = "nri.pkg.api.v1alpha1.Plugin"
CREATES, VALIDATES = 1 << 3, 1 << 13
"""Bits in `Configured.events`."""
STATES = {"created": 1, "paused": 2, "restarting": 2, "running": 3}
STOPPED = 4
MOUNTS, ENV = 2, 6
"""Values of `OwnedField.field`."""


class Plugin(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "name=1:s index=2:s"
    name: str = ""
    index: str = ""


class Configure(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "config=1:s runtime=2:s version=3:s registration_ms=4:i request_ms=5:i"
    config: str = ""
    runtime: str = ""
    version: str = ""
    registration_ms: int = 0
    request_ms: int = 0


class Configured(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "events=2:i"
    events: int = 0


class Mount(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "destination=1:s type=2:s source=3:s options=4:*s"
    destination: str = ""
    type: str = ""
    source: str = ""
    options: tuple[str, ...] = ()


class Pod(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "id=1:s name=2:s"
    id: str = ""
    name: str = ""


class Container(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = (
        "id=1:s pod=2:s name=3:s state=4:i labels=5:{s,s} annotations=6:{s,s} "
        "args=7:*s env=8:*s mounts=9:*Mount linux=11:?b pid=12:u"
    )
    id: str = ""
    pod: str = ""
    name: str = ""
    state: int = 0
    labels: Mapping[str, str] = {}
    annotations: Mapping[str, str] = {}
    args: tuple[str, ...] = ()
    env: tuple[str, ...] = ()
    mounts: tuple[Mount, ...] = ()
    linux: bytes = b""
    pid: int = 0


class Synchronize(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "pods=1:*Pod containers=2:*Container more=3:t"
    pods: tuple[Pod, ...] = ()
    containers: tuple[Container, ...] = ()
    more: bool = False


class Synchronized(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "updates=1:*b"
    updates: tuple[bytes, ...] = ()


class Variable(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "key=1:s value=2:s"
    key: str = ""
    value: str = ""


class Resources(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "memory=1:b cpu=2:b"
    memory: bytes = b""
    cpu: bytes = b""


class Linux(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "resources=2:Resources"
    resources: Resources | None = None


class Adjustment(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = (
        "annotations=2:*b mounts=3:*Mount env=4:*Variable hooks=5:b linux=6:b rlimits=7:*b devices=8:*b args=9:*s"
    )
    annotations: tuple[bytes, ...] = ()
    mounts: tuple[Mount, ...] = ()
    env: tuple[Variable, ...] = ()
    hooks: bytes = b""
    linux: bytes = b""
    rlimits: tuple[bytes, ...] = ()
    devices: tuple[bytes, ...] = ()
    args: tuple[str, ...] = ()


class Create(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "pod=1:Pod container=2:Container"
    pod: Pod | None = None
    container: Container | None = None


class Created(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "adjustment=1:Adjustment updates=2:*b evictions=3:*b"
    adjustment: Adjustment | None = None
    updates: tuple[bytes, ...] = ()
    evictions: tuple[bytes, ...] = ()


class KeyOwners(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "plugins=1:{s,s}"
    plugins: Mapping[str, str] = {}


class OwnedField(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "field=1:i keys=2:KeyOwners"
    field: int = 0
    keys: KeyOwners | None = None


class FieldOwners(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "fields=2:*OwnedField"
    fields: tuple[OwnedField, ...] = ()


class Owners(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "containers=1:{s,FieldOwners}"
    containers: Mapping[str, FieldOwners] = {}


class Validate(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "pod=1:Pod container=2:Container adjustment=3:Adjustment owners=5:Owners plugins=6:*Plugin"
    pod: Pod | None = None
    container: Container | None = None
    adjustment: Adjustment | None = None
    owners: Owners | None = None
    plugins: tuple[Plugin, ...] = ()


class Validated(Message, frozen=True, kw_only=True):
    FIELDS: ClassVar[str] = "rejects=1:t reason=2:s"
    rejects: bool = False
    reason: str = ""
