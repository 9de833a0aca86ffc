"""A secret of a swarm: a value that only selected tasks may read. Its lifecycle is in task_file.py.

The log contains only the encrypted value; the key is stored elsewhere.
"""

from collections.abc import Mapping
from typing import ClassVar

from engine.aggregates.swarm import task_file
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import SecretID


class CreateSecret(task_file.CreateFile, frozen=True, kw_only=True):
    value: EncryptedValue | None


class UpdateSecret(task_file.UpdateFile, frozen=True, kw_only=True):
    value: EncryptedValue | None = None


class RemoveSecret(task_file.RemoveFile, frozen=True, kw_only=True):
    pass


class SecretCreated(task_file.FileCreated, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "secret.created"
    value: EncryptedValue | None


class SecretUpdated(task_file.FileUpdated, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "secret.updated"


class SecretChanged(task_file.FileChanged, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "secret.changed"
    value: EncryptedValue


class SecretRemoved(task_file.FileRemoved, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "secret.removed"


class SecretState(task_file.FileState, frozen=True, kw_only=True):
    id: SecretID
    former: Mapping[int, EncryptedValue] = {}
    value: EncryptedValue | None = None
    """None if a plugin has the value."""


KIND = task_file.FileKind(
    "secret",
    SecretState,
    (CreateSecret, UpdateSecret, RemoveSecret),
    (SecretCreated, SecretUpdated, SecretChanged, SecretRemoved),
    bytes_limit=500 * 1024,
)
DECIDER = KIND.decider
