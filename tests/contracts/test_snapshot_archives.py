"""Fuzzes the import of snapshots through its worker, where the values of an archive reach system calls."""

import tarfile
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import pytest

from engine.drivers.linux.storage.store import LinuxStorage
from engine.drivers.linux.volume.snapshots import LinuxSnapshotFiles
from engine.lib.errors import DriverError, ErrorKind
from tests.sampling import SEED, sample_size

pytestmark = pytest.mark.root
NAMES = (b"a", b"b", b"a/b", b".", b"a/", b"..", b"../a", b"/a", b"", b"\xff", b"a\0b", b"x" * 300, b"d/" * 2100)
NUMBERS = (0, 1, -1, -2, 2**31, 2**32 - 1, 2**32, 2**55, 2**63 - 1, 2**63)
TEXTS = (*NAMES, *(b"%d" % number for number in NUMBERS), b"0,0", b"socket", b"1.5", bytes(70_000))
XATTRS = (b"user.a", b"user.a\0b", b"", b"\xff", b"%3D", b"user." + b"x" * 300, b"system.posix_acl_access")
KEYS = (
    *b"path linkpath size uid gid mtime SCHILY.filetype".split(),
    *(b"GNU.sparse." + key for key in b"name map realsize major minor".split()),
    *(b"SCHILY.xattr." + name for name in XATTRS),
)


@pytest.fixture
async def files(tmp_path: Path) -> AsyncIterator[LinuxSnapshotFiles]:
    storage = LinuxStorage(str(tmp_path))
    yield LinuxSnapshotFiles(storage.layout, storage.workers)
    await storage.workers.launcher.retire(idle_s=0)


def entry(records: dict[bytes, bytes], **fields: object) -> bytes:
    """Return an empty entry with any extended records, also those that `tarfile` would not write."""
    body = b"".join(b"%08d %s=%s\n" % (len(key + value) + 11, key, value) for key, value in records.items())
    extended, header = tarfile.TarInfo("extended"), tarfile.TarInfo("a")
    extended.type = tarfile.XHDTYPE
    extended.size = len(body)
    for name, value in fields.items():
        setattr(header, name, value)
    padding = bytes(-len(body) % tarfile.BLOCKSIZE)
    return extended.tobuf(tarfile.GNU_FORMAT) + body + padding + header.tobuf(tarfile.GNU_FORMAT)


def random_entry(random: Random) -> bytes:
    records = {b"path": random.choice(NAMES[:5]), b"linkpath": random.choice(NAMES[:8])}
    if random.random() < 0.3:
        records[b"GNU.sparse.map"] = b"0,0"
    records |= {random.choice(KEYS): random.choice(TEXTS) for _ in range(random.randrange(3))}
    field = random.choice(("uid", "gid", "mtime", "mode", "devmajor", "devminor"))
    return entry(records, type=random.choice("000123456").encode(), **{field: random.choice(NUMBERS[:-2])})


async def refusal_of(files: LinuxSnapshotFiles, archive: bytes) -> DriverError | None:
    async def chunks() -> AsyncIterator[bytes]:
        yield archive

    try:
        await files.unpack({".": "one"}, chunks())
    except DriverError as error:
        return error
    await files.discard("one")
    return None


@pytest.mark.parametrize(
    "archive",
    [
        pytest.param(entry({b"SCHILY.xattr.user.a\0b": b"value"}), id="NUL in the name of an attribute"),
        pytest.param(entry({b"GNU.sparse.map": b"0,0", b"GNU.sparse.name": b"a\0b"}), id="NUL in a sparse name"),
        pytest.param(entry({}, uid=2**32), id="large owner"),
        pytest.param(entry({}, gid=-2), id="negative group"),
        pytest.param(entry({}, type=tarfile.CHRTYPE, devmajor=2**40), id="large device"),
    ],
)
async def test_a_value_that_no_system_call_takes_is_refused(files: LinuxSnapshotFiles, archive: bytes) -> None:
    error = await refusal_of(files, archive)
    assert error is not None and error.kind is ErrorKind.INVALID


@pytest.mark.slow
async def test_no_archive_crashes_the_worker(files: LinuxSnapshotFiles) -> None:
    random, crashes = Random(SEED), {}
    for number in range(sample_size(100, long=2000)):
        error = await refusal_of(files, b"".join(random_entry(random) for _ in range(random.randint(1, 3))))
        if error is not None and error.kind is not ErrorKind.INVALID and not error.errno:
            crashes[error.message[-100:]] = number
    assert not crashes, "\n".join(f"archive {number}: {message}" for message, number in crashes.items())
