"""Creates, lists, updates and removes secrets and configs, on a manager."""

import hmac
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.swarm import config, secret
from engine.aggregates.swarm.task_file import FileKind, FileState, Value
from engine.aggregates.system.names import NameKind, ReleaseName, ReserveName
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import (
    CHANGES_FILES_SINCE,
    ID_BYTES,
    LABELS_ONLY,
    Driver,
    check_name,
    new_id,
    refused,
)
from engine.lib.clock import Clock
from engine.lib.entropy import Entropy
from engine.operations.filters import Filters
from engine.operations.swarm.access import SwarmAccess

if TYPE_CHECKING:  # loaded only by a manager
    from engine.projections.swarm.views import Named, SwarmViews


class FileResource[S: FileState](msgspec.Struct, frozen=True):
    """Describes either secrets or configs, so that the same operations can handle both kinds of swarm object."""

    kind: FileKind[S]
    name_kind: NameKind
    view: Callable[[SwarmViews], Named[S]]
    filters: frozenset[str]
    encrypted: bool


UPDATABLE_LABEL = "ishmael.updatable"
_FILTERS = frozenset({"name", "id", "label"})
SECRETS = FileResource(secret.KIND, NameKind.SECRET, lambda views: views.secrets, _FILTERS | {"names"}, encrypted=True)
CONFIGS = FileResource(config.KIND, NameKind.CONFIG, lambda views: views.configs, _FILTERS, encrypted=False)


class FileOperations[S: FileState]:
    """The secrets, or the configs, of a swarm. Methods raise Rejected and DriverError."""

    def __init__(self, resource: FileResource[S], swarm: SwarmAccess, clock: Clock, entropy: Entropy) -> None:
        self._resource = resource
        self._swarm = swarm
        self._clock = clock
        self._entropy = entropy

    async def select(self, filters: Filters) -> list[S]:
        filters.validate(self._resource.filters)
        manager = await self._swarm.manager()
        return [state for state in self._resource.view(manager.views) if _matches(state, filters)]

    async def find(self, reference: str) -> S:
        manager = await self._swarm.manager()
        return self._resource.view(manager.views).find(reference)

    async def create(
        self,
        name: str,
        labels: Mapping[str, str],
        value: bytes,
        cause: Cause,
        *,
        driver: Driver | None,
        templating: Driver | None,
    ) -> str:
        """Create a secret or config, and return its id.

        With a `driver`, a plugin provides the secret's value, and `value` is ignored. For a config, `driver` is
        ignored. This reads no views, so it does not wait for them to be up to date (Raft's read index).
        """
        resource = self._resource
        manager = self._swarm.membership.manager
        driver = driver if resource.encrypted else None
        check_name(name)
        stored: Value | None = None
        if driver is None:
            resource.kind.check_size(len(value))
            stored = manager.seal(value) if resource.encrypted else value
        elif not driver.name:
            raise refused("InvalidArgument", "secret driver must have a name")
        create = resource.kind.create(
            id=new_id(self._entropy.token(ID_BYTES)),
            at=self._clock.now_ns(),
            name=name,
            labels=dict(labels),
            value=stored,
            driver=driver,
            templating=templating,
        )
        await manager.execute(ReserveName(kind=resource.name_kind, name=name, owner=create.id), create, cause=cause)
        return create.id

    async def update(
        self, reference: str, version: int, name: str, labels: Mapping[str, str], value: bytes | None, cause: Cause
    ) -> None:
        """Change the labels of a secret or config, and its content unless `value` is None.

        `name` must be the current name. A secret needs a label for new content, because a changed password or key can
        lock an application out of its data.
        """
        resource = self._resource
        manager = await self._swarm.manager()
        state = resource.view(manager.views).find(reference)

        def is_sent(stored: Value | None) -> bool:
            content = manager.open(stored) if isinstance(stored, EncryptedValue) else stored or b""
            return value is None or hmac.compare_digest(value, content)

        command = resource.kind.update(
            id=state.id,
            at=self._clock.now_ns(),
            version=version,
            name=name,
            labels=dict(labels),
            other_value=not is_sent(state.value),
        )
        if value is not None and command.other_value and state.driver is None:
            if resource.encrypted and labels.get(UPDATABLE_LABEL) != "true":
                raise refused(
                    "InvalidArgument", f"{LABELS_ONLY}, unless the secret has the label {UPDATABLE_LABEL}=true"
                )
            resource.kind.check_size(len(value))
            manager.views.require_protocol(CHANGES_FILES_SINCE, f"new content of a {resource.kind.name}")
            command = replace(
                command,
                value=manager.seal(value) if resource.encrypted else value,
                edition=next((number for number, former in state.former.items() if is_sent(former)), state.version),
                used=manager.views.used_editions(state.id),
            )
        await manager.execute(command, cause=cause)

    async def remove(self, reference: str, cause: Cause) -> None:
        resource = self._resource
        manager = await self._swarm.manager()
        state = resource.view(manager.views).find(reference)
        manager.views.check_unreferenced(resource.name_kind.value, state.id, state.name)
        await manager.execute(
            resource.kind.remove(id=state.id, at=self._clock.now_ns()),
            ReleaseName(kind=resource.name_kind, name=state.name, owner=state.id),
            cause=cause,
        )


def _matches(state: FileState, filters: Filters) -> bool:
    """Return whether the object matches one of the names, name prefixes or id prefixes, and all labels."""
    if not filters.swarm_labels("label", state.labels):
        return False
    names = filters.get("names")
    name_prefixes = filters.get("name")
    id_prefixes = filters.get("id")
    if not (names or name_prefixes or id_prefixes):
        return True
    return state.name in names or state.name.startswith(name_prefixes) or state.id.startswith(id_prefixes)
