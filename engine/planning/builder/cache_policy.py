"""Decides which build results are removed, for a prune and for the regular cleanup. Pure.

Source: moby/buildkit cache/manager.go (prune), moby daemon/internal/builder-next/worker/gc.go (the default policy).
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

import msgspec

from engine.config.builder import BuilderConfig, CacheRule
from engine.drivers.interfaces.storage import DiskSpace
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp, regexp_limits
from engine.lib.gocompat.duration import parse_duration

HOUR_NS = 3_600 * 1_000_000_000
NO_BOUNDS = CacheRule()
AGES = frozenset({"until", "unused-for"})
GIB, GB = 1 << 30, 1_000_000_000
RECREATABLE_BYTES_MIN = 512_000_000
RECREATABLE_SHARE = 0.138
"""The share of the reserved size that entries which are easy to recreate may use."""
LOCAL, CACHE_MOUNT, REGULAR = "source.local", "exec.cachemount", "regular"
ID_LENGTH = 25
"""The length of the ids of records, as in BuildKit."""
FILTERS_LENGTH_MAX, TERMS_MAX = 8192, 64
"""The most characters and terms in the filters of a request, which are matched on the event loop."""
_DRY_RUN = ("dry-run==true", 'dry-run=="true"')
_TERM = regexp.compile(r'\s*([\w.]+)\s*(?:(==|!=|~=)=?\s*("(?:[^"\\]|\\.)*"|[^,]*))?\s*')
"""Older releases of buildx send `type!=regular` as `type!==regular`."""
ALMOST_FULL_SHARE, ALMOST_FULL_BYTES_MAX = 0.1, 10 << 30
"""A disk is almost full if less than this share of it is free, and also less than these bytes."""


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """An entry of the build cache. Times are Unix times in ns.

    Attributes:
        kind: `regular` for results of steps and for images, `source.local`, or `exec.cachemount`.
        shared: An image uses it, too.
        kept_until: Before this time, it is removed only if space is short.
    """

    id: str
    kind: str = REGULAR
    description: str = ""
    created_at: int = 0
    used_at: int = 0
    uses: int = 0
    size: int = 0
    in_use: bool = False
    shared: bool = False
    parents: tuple[str, ...] = ()
    kept_until: int = 0


class Prune(msgspec.Struct, frozen=True, kw_only=True):
    """What to remove from the build cache. Sizes are in bytes, 0 for no limit.

    Attributes:
        all: Include entries that images share.
        unused_ns: Remove only entries that were unused for this long.
        filters: The filters, in BuildKit's form (`type==regular`); an entry must match one of them.
        reserved: The size that is always kept.
        max_used: The size down to which entries are removed, unless `reserved` is larger.
        min_free: The disk space that should be free.
        is_space_short: The disk is nearly full, so ignore `Record.kept_until`. It is also ignored if less than
            `min_free` is free, or less than `ALMOST_FULL_SHARE`.
        dry_run: Only list the entries.
    """

    all: bool = False
    unused_ns: int = 0
    filters: tuple[str, ...] = ()
    reserved: int = 0
    max_used: int = 0
    min_free: int = 0
    is_space_short: bool = False
    dry_run: bool = False


def policy_of(config: BuilderConfig, disk: DiskSpace) -> tuple[Prune, ...]:
    """Return the rules of the regular cleanup, in order. Raises Rejected(INVALID) for an invalid filter."""
    if not config.cleans_up:
        return ()
    if config.rules is None:
        return default_policy(disk, config.bounds)
    return tuple(
        Prune(
            all=rule.all,
            unused_ns=next((parse_duration(text) for name, text in _pairs(rule.filters) if name in AGES), 0),
            filters=(terms_of((name, value) for name, value in _pairs(rule.filters) if name not in AGES),),
            reserved=rule.reserved,
            max_used=rule.max_used,
            min_free=rule.min_free,
        )
        for rule in config.rules
    )


def _pairs(filters: Iterable[str]) -> Iterator[tuple[str, str]]:
    for text in filters:
        name, _, value = text.partition("=")
        yield name.strip().lower(), value.strip()


def terms_of(filters: Iterable[tuple[str, str]]) -> str:
    """Convert filters of Docker's API into one filter of BuildKit."""
    return ",".join(f'{name}{"~=" if name == "id" else "=="}"{value}"' if value else name for name, value in filters)


def with_dry_run(prune: Prune) -> Prune:
    """Remove the term `dry-run==true` from the filters, and set `Prune.dry_run` if it was there.

    `dry-run=="true"` counts too. Any other spelling of the term stays in the filters, where `matcher` refuses it.
    """
    split = [text.split(",") for text in prune.filters]
    if not any(term in _DRY_RUN for terms in split for term in terms):
        return prune
    filters = tuple(",".join(term for term in terms if term not in _DRY_RUN) for terms in split)
    return msgspec.structs.replace(prune, filters=filters, dry_run=True)


def default_policy(disk: DiskSpace, bounds: CacheRule = NO_BOUNDS) -> tuple[Prune, ...]:
    """Return the default rules for the cleanup of the build cache.

    The size limits come from `bounds`. If it sets none, they are percentages of the disk's size. Entries that are easy
    to recreate, such as build contexts, can be removed after two unused days, and others after sixty. If the cache is
    still too large, more recent entries are removed too.
    """

    def share(percent: int) -> int:
        return (disk.total * percent // 100 // GIB + 1) * GB

    limits = Prune(reserved=bounds.reserved, max_used=bounds.max_used, min_free=bounds.min_free)
    if limits == Prune():
        limits = Prune(reserved=share(10), max_used=share(80), min_free=share(20))
    reserved = limits.reserved
    recreatable = tuple(f"type=={kind}" for kind in (LOCAL, CACHE_MOUNT))
    return (
        Prune(
            filters=recreatable,
            unused_ns=48 * HOUR_NS,
            max_used=max(int(reserved * RECREATABLE_SHARE), RECREATABLE_BYTES_MIN),
        ),
        msgspec.structs.replace(limits, unused_ns=60 * 24 * HOUR_NS),
        limits,
        msgspec.structs.replace(limits, all=True),
    )


def chosen(records: Sequence[Record], prune: Prune, disk: DiskSpace, now_ns: int) -> tuple[Record, ...]:
    """Return the entries to remove, least recently used first. Raises Rejected(INVALID) for an invalid filter."""
    matches = matcher(prune.filters)
    total = sum(record.size for record in records if prune.all or not record.shared)
    target_bytes = _target_bytes(total, prune, disk)
    is_almost_full = disk.free < min(disk.total * ALMOST_FULL_SHARE, ALMOST_FULL_BYTES_MAX)
    is_space_short = prune.is_space_short or is_almost_full or disk.free < prune.min_free
    candidates = [
        record
        for record in records
        if not record.in_use
        and (prune.all or not record.shared)
        and now_ns - record.used_at >= prune.unused_ns
        and (is_space_short or now_ns >= record.kept_until)
        and matches(record)
    ]
    selected: list[Record] = []
    # Of entries with the same age, the newest is removed first: older ones may be its parents.
    for record in sorted(candidates, key=lambda candidate: (candidate.used_at, -candidate.created_at)):
        if target_bytes is not None and total <= target_bytes:
            break
        selected.append(record)
        total -= record.size
    return tuple(selected)


def _target_bytes(total: int, prune: Prune, disk: DiskSpace) -> int | None:
    """Return the total size at which a prune stops; None if there is no limit."""
    if not (prune.reserved or prune.max_used or prune.min_free):
        return None
    target = prune.max_used
    excess = prune.min_free - disk.free
    if excess > 0:
        target = min(target, total - excess) if target else total - excess
    elif prune.min_free and not prune.max_used:
        target = total
    return max(target, prune.reserved)


Terms = tuple[tuple[str, str, str], ...]


def matcher(filters: Sequence[str]) -> Callable[[Record], bool]:
    """Parse filters such as `type==regular,id~=ab`. An entry must match all terms of one filter, if there is any.

    Raises:
        Rejected: A filter is invalid or beyond the limits. The returned function raises it too, when its searches take
            too long.
    """
    if sum(map(len, filters)) > FILTERS_LENGTH_MAX:
        raise Rejected(Reason.INVALID, f"invalid filter: more than {FILTERS_LENGTH_MAX} characters")
    parsed = [_terms(text) for text in filters if text]
    if sum(map(len, parsed)) > TERMS_MAX:
        raise Rejected(Reason.INVALID, f"invalid filter: more than {TERMS_MAX} terms")
    texts = [operand for terms in parsed for _, operator, operand in terms if operator == "~="]
    try:
        compiled = regexp_limits.all_compiled(texts)
    except ValueError as error:
        raise Rejected(Reason.INVALID, str(error)) from error
    budget = regexp_limits.SearchBudget()

    def fits(record: Record, field: str, operator: str, operand: str) -> bool:
        value = _FIELDS[field](record)
        if operator == "~=":
            try:
                return budget.matches(compiled[operand], value)
            except regexp.PatternTooLargeError as error:
                raise Rejected(Reason.INVALID, f"invalid filter: {error}") from error
        return (value == operand) is (operator == "==") if operator else bool(value)

    return lambda record: not parsed or any(all(fits(record, *term) for term in terms) for terms in parsed)


def _terms(text: str) -> Terms:
    terms = []
    position = 0
    while position < len(text):
        match = _TERM.match(text, position)
        if match is None or match[1] not in _FIELDS:
            raise Rejected(Reason.INVALID, f"invalid filter {text!r}")
        terms.append((match[1], match[2] or "", (match[3] or "").strip().strip('"')))
        position = match.end() + 1
    return tuple(terms)


_FIELDS: dict[str, Callable[[Record], str]] = {
    "id": lambda record: record.id,
    "parent": lambda record: " ".join(record.parents),
    "parents": lambda record: " ".join(record.parents),
    "type": lambda record: record.kind,
    "description": lambda record: record.description,
    "inuse": lambda record: "true" if record.in_use else "",
    "shared": lambda record: "true" if record.shared else "",
    "private": lambda record: "" if record.shared else "true",
    "mutable": lambda record: "true" if record.kind == CACHE_MOUNT else "",
    "immutable": lambda record: "" if record.kind == CACHE_MOUNT else "true",
}


def without(records: Iterable[Record], removed: Sequence[Record]) -> Iterator[Record]:
    ids = {record.id for record in removed}
    return (record for record in records if record.id not in ids)
