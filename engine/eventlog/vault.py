"""Encrypts secret values under keys that are stored outside the log.

Owns: keys.db, with one 256-bit key per owner (a stream), for AES-256-GCM. A key is on disk before it is used; otherwise
a crash could leave values in the log that can never be decrypted. Erasing a key makes its values unreadable in all
copies of the log. All keys are also in memory, so that decrypting never waits for the disk.
Does not know: which values are secret, and when a key is erased (a reactor decides).
"""

import contextlib
import logging
import sqlite3
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Protocol
from weakref import WeakSet

import msgspec
import trio
from cryptography.exceptions import InvalidTag

from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.ids import ContainerID
from engine.eventlog import encryption
from engine.eventlog.disk_space import require_room
from engine.eventlog.encryption import KEY_BYTES, NONCE_BYTES
from engine.eventlog.sqlite import SMALL_CACHE, create_private, translated
from engine.lib.entropy import Entropy
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.file_patterns import matching
from engine.lib.files import exists
from engine.lib.wal_index import prepare_wal_index

STOCK = 32
"""How many keys of future containers are written together."""

_LOGGER = logging.getLogger("ishmael.keys")


class ErasureWatcher(Protocol):
    def before_erasure(self, owner: str) -> None:
        """Use the last moment at which the owner's values can be decrypted."""


class Vault:
    """Encrypts and decrypts values. Use inside `async with vault.running():`."""

    def __init__(self, path: Path, entropy: Entropy) -> None:
        self._path = path
        self._entropy = entropy
        self._limiter = trio.CapacityLimiter(1)
        self._lock = trio.Lock()
        self._keys: dict[str, bytes] = {}
        self._unsaved: dict[str, bytes] = {}
        self._to_erase: set[str] = set()
        self._stock: list[str] = []
        self._connection: sqlite3.Connection | None = None
        self.watchers: WeakSet[ErasureWatcher] = WeakSet()
        self.damage = ""
        """Describes the lost keys, as long as the damaged file that was set aside exists; else ""."""

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Vault]:
        """Open keys.db for the length of the block. It is created with mode 0600."""
        await trio.to_thread.run_sync(self._open, limiter=self._limiter)
        try:
            yield self
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(self._opened.close, limiter=self._limiter)
            self._connection = None

    async def encrypt(self, owner: str, value: bytes) -> EncryptedValue:
        """Encrypt with the owner's key, which is created on first use. Concurrent callers share one write.

        Raises:
            DriverError: A new key cannot be stored.
        """
        return encryption.encrypt(await self._key_of(owner), self._entropy.token(NONCE_BYTES), owner, value)

    async def _key_of(self, owner: str) -> bytes:
        while (key := self._keys.get(owner)) is None:
            await self._make_keys(owner)
        return key

    async def new_container_id(self) -> ContainerID:
        """Return a random id whose key is on disk already, so that most creations need no write here.

        The caller erases the key if no container gets the id. The next start erases the rest of the stock, as keys
        without a container.

        Raises:
            DriverError: New keys cannot be stored.
        """
        if not self._stock:
            owners = [f"container:{self._entropy.hex_id()}" for _ in range(STOCK)]
            await self._make_keys(*owners)
            self._stock += owners
        return ContainerID(self._stock.pop().removeprefix("container:"))

    async def _make_keys(self, *owners: str) -> None:
        for owner in owners:
            self._unsaved.setdefault(owner, self._entropy.token(KEY_BYTES))
        try:
            await trio.lowlevel.checkpoint()  # Lets concurrent callers add their keys to this write.
            async with self._lock:
                if owners[0] in self._unsaved:
                    await self._save_new_keys()
        except BaseException:
            # No caller waits for these keys any more. If they were saved later, they would be keys without values.
            for owner in owners:
                self._unsaved.pop(owner, None)
            raise

    def decrypt(self, encrypted: EncryptedValue) -> bytes:
        """Return the plaintext.

        Raises:
            DriverError: NOT_FOUND if the key was erased, SYSTEM if the value was changed.
        """
        key = self._keys.get(encrypted.owner)
        if key is None:
            raise DriverError(
                "open a sealed value", f"the key of {encrypted.owner} is erased", kind=ErrorKind.NOT_FOUND
            )
        try:
            return encryption.decrypt(key, encrypted)
        except (InvalidTag, ValueError) as error:
            raise DriverError("open a sealed value", f"a sealed value of {encrypted.owner} is damaged") from error

    def decrypt_if_possible(self, encrypted: EncryptedValue) -> bytes | None:
        """Like `decrypt`, but return None if the key was erased or lost. For values that are only displayed."""
        return self.decrypt(encrypted) if self.has_key(encrypted) else None

    def has_key(self, encrypted: EncryptedValue) -> bool:
        """Return whether the value's owner has a key."""
        return encrypted.owner in self._keys

    async def erase(self, *owners: str) -> None:
        """Destroy the owners' keys, also in the file. Idempotent; concurrent callers share one write."""
        self._to_erase.update(owners)
        for owner in filter(self._keys.__contains__, owners):
            for watcher in self.watchers:
                watcher.before_erasure(owner)
            del self._keys[owner]
        async with self._lock:
            if self._to_erase.isdisjoint(owners):
                return
            batch, self._to_erase = self._to_erase, set()
            try:
                await trio.to_thread.run_sync(self._erase, batch, limiter=self._limiter)
            except BaseException:
                self._to_erase |= batch
                raise
            for owner in batch:  # a key may have been saved after this erasure began
                self._keys.pop(owner, None)

    def owners(self) -> tuple[str, ...]:
        """Return all owners that have a key on disk, in no particular order. The stock has no owners yet."""
        return tuple(owner for owner in self._keys | dict.fromkeys(self._to_erase) if owner not in self._stock)

    async def _save_new_keys(self) -> None:
        """Write the unsaved keys. If that fails, each caller tries again with its own key, and gets its own error."""
        new_keys = dict(self._unsaved)
        await trio.to_thread.run_sync(self._insert, new_keys, limiter=self._limiter)
        for owner in new_keys:
            self._unsaved.pop(owner, None)
        self._keys.update(new_keys)

    def _insert(self, keys: dict[str, bytes]) -> None:
        with translated("store a key"), self._opened as transaction:
            transaction.executemany("INSERT OR REPLACE INTO keys (owner, key) VALUES (?, ?)", keys.items())

    def _erase(self, owners: Iterable[str]) -> None:
        with translated("erase a key"):
            with self._opened as transaction:
                transaction.executemany("DELETE FROM keys WHERE owner=?", [(owner,) for owner in owners])
            # secure_delete overwrites the page, but the write-ahead log has the old one until it is truncated.
            transaction.execute("PRAGMA wal_checkpoint(TRUNCATE)")

    @property
    def _opened(self) -> sqlite3.Connection:
        assert self._connection is not None, "the vault is not open"
        return self._connection

    def _open(self) -> None:
        with translated("open the vault"):
            require_room(self._path)
            create_private(self._path)
            try:
                self._connect()
            except sqlite3.DatabaseError as error:
                if isinstance(error, sqlite3.OperationalError):
                    raise
                self._set_aside(error)
                self._connect()
            self._describe_damage()

    def _describe_damage(self) -> None:
        aside = matching(self._path.parent, f"{self._path.name}.damaged-*")
        if aside:
            files = ", ".join(map(str, aside))
            self.damage = f"keys.db was damaged and set aside as {files}: values encrypted with its keys cannot be read"

    def _set_aside(self, error: sqlite3.DatabaseError) -> None:
        """Rename a damaged file, so that it can be repaired, and continue without it.

        Values that were encrypted with its keys cannot be read; owners get new keys.
        """
        aside = next(path for number in range(1, 1000) if not exists(path := Path(f"{self._path}.damaged-{number}")))
        self._path.rename(aside)
        for suffix in ("-wal", "-shm"):
            Path(f"{self._path}{suffix}").unlink(missing_ok=True)
        _LOGGER.error(
            "keys.db is damaged (%s) and was renamed to %s: values encrypted with its keys cannot be read", error, aside
        )
        create_private(self._path)

    def _connect(self) -> None:
        prepare_wal_index(self._path)
        connection = sqlite3.connect(self._path, check_same_thread=False)
        try:
            for pragma in ("journal_mode=WAL", "synchronous=FULL", "secure_delete=ON"):
                connection.execute(f"PRAGMA {pragma}").fetchall()
            connection.execute("CREATE TABLE IF NOT EXISTS keys (owner TEXT PRIMARY KEY, key BLOB NOT NULL)")
            connection.execute(SMALL_CACHE)
            _check_integrity(connection)
            self._keys = dict(connection.execute("SELECT owner, key FROM keys").fetchall())
        except BaseException:
            connection.close()
            raise
        self._connection = connection


def _check_integrity(connection: sqlite3.Connection) -> None:
    """Raise sqlite3.DatabaseError if the file is damaged."""
    result = connection.execute("PRAGMA quick_check(1)").fetchone()[0]
    if result != "ok":
        raise sqlite3.DatabaseError(result)


def decrypt_strings(vault: Vault, encrypted: EncryptedValue | None) -> tuple[str, ...]:
    """Decrypt a list of strings, such as a container's environment; () for None. Raises DriverError."""
    return () if encrypted is None else msgspec.json.decode(vault.decrypt(encrypted), type=tuple[str, ...])
