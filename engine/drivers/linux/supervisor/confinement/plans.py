"""What a process is told about its confinement. The supervisor imports this only for type checking."""

from typing import TypedDict

IdRanges = list[tuple[int, int, int]]
"""Ranges of ids, each as (first id in the container, first id on the host, count)."""


class IdMaps(TypedDict):
    """The id mappings of a user namespace."""

    uids: IdRanges
    gids: IdRanges


class Mount(TypedDict, total=False):
    """A tree in the new root. sandbox/trees.py describes the fields. An overlay has `lowers`, a bind has `source`."""

    target: str
    writable: bool
    source: str
    subpath: str
    optional: bool
    follow_links: bool
    executable: bool
    is_device: bool
    shared_parent: str
    id_map: IdMaps | None
    needs_id_map: bool
    exact_source: bool
    recursive: bool
    lowers: list[str]
    upper: str
    work: str
    volatile: bool


class Confinement(TypedDict):
    """An encoded `Policy`. capabilities is a bit mask, and seccomp a BPF program in hexadecimal digits."""

    capabilities: int
    seccomp: str
    heap_bytes: int
    has_network: bool
    may_fork: bool
    may_import: bool
    tcp_ports: tuple[int, ...]
    user: tuple[int, int] | None


class Sandbox(TypedDict):
    """The binds and the rights of a process that cannot work them out itself."""

    mounts: list[Mount]
    confinement: Confinement
