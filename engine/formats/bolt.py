"""Reads a bucket of a bbolt database, in which dockerd keeps networks and the labels of volumes. Pure.

Source: go.etcd.io/bbolt, internal/common (page.go, meta.go, bucket.go). Little-endian hosts only.
"""

import struct
from collections.abc import Iterator

_PAGE = struct.Struct("<8xHH4x")  # flags, count
_META = struct.Struct("<I4xI4xQ24xQQ")  # magic, page size, root page, transaction, checksum
_BRANCH = struct.Struct("<8xQ")  # child page
_LEAF = struct.Struct("<4xIII")  # offset of the key, its size, the value's size
_BUCKET = struct.Struct("<Q8x")  # root page; 0 if the page follows inline
_MAGIC = 0xED0CDAED
_IS_BRANCH = 1


def bucket(database: bytes, *path: bytes) -> dict[bytes, bytes]:
    """Return the entries of the nested bucket at `path`; none if it does not exist.

    Raises:
        ValueError: The file is damaged.
    """
    data = memoryview(database)
    try:
        page_size = _META.unpack_from(data, _PAGE.size)[1]
        _, root = max(_roots(data, page_size))
        page = data[root * page_size :]
        for name in path:
            header = next((value for key, value in _entries(data, page_size, page) if key == name), None)
            if header is None:
                return {}
            (root,) = _BUCKET.unpack_from(header)
            page = data[root * page_size :] if root else header[_BUCKET.size :]
        return {bytes(key): bytes(value) for key, value in _entries(data, page_size, page)}
    except (struct.error, ValueError) as error:
        raise ValueError("not a valid bbolt database") from error


def _roots(data: memoryview, page_size: int) -> Iterator[tuple[int, int]]:
    """Yield (transaction, root page) of each of the two meta pages that is complete."""
    for position in (_PAGE.size, page_size + _PAGE.size):
        magic, _, root, transaction, checksum = _META.unpack_from(data, position)
        fnv = 0xCBF29CE484222325
        for byte in data[position : position + _META.size - 8]:
            fnv = (fnv ^ byte) * 0x100000001B3 % 2**64
        if (magic, checksum) == (_MAGIC, fnv):
            yield transaction, root


def _entries(data: memoryview, page_size: int, root: memoryview) -> Iterator[tuple[memoryview, memoryview]]:
    """Yield the keys and values of a tree. Reading no more bytes than the file has also guards against cycles."""
    pending = [root]
    remaining = len(data)
    while pending:
        page = pending.pop()
        flags, count = _PAGE.unpack_from(page)
        for position in range(_PAGE.size, _PAGE.size + count * _LEAF.size, _LEAF.size):
            offset, key_size, value_size = (0, 0, 0) if flags & _IS_BRANCH else _LEAF.unpack_from(page, position)
            remaining -= _LEAF.size + key_size + value_size
            if remaining < 0:
                raise ValueError("the tree is larger than its file")
            if flags & _IS_BRANCH:
                pending.append(data[_BRANCH.unpack_from(page, position)[0] * page_size :])
            else:
                entry = page[position + offset :]
                yield entry[:key_size], entry[key_size : key_size + value_size]
