"""A transfer: one attempt to add an image (pull, load, import) or to push one. Failed attempts are recorded too.

A pull leases its content: blobs and layers are named in the log before they are fetched, and kept while the transfer is
open. A pull that failed or was interrupted by a crash keeps its lease for a while, so that the next attempt can
continue with that content. Then the lease is released, and content that nothing else uses is discarded.
"""

import enum
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.ids import ChainID, Digest, ImageID

CANCELLED = "cancelled by the client"
"""The error of a transfer whose client has disconnected."""


class TransferCommand(Command, frozen=True, kw_only=True):
    transfer_id: str

    @property
    @override
    def key(self) -> str:
        return self.transfer_id


class BeginTransfer(TransferCommand, frozen=True, kw_only=True):
    """Begin a transfer.

    Attributes:
        kind: `pull`, `load`, `import` or `push`.
        reference: The image's reference as requested; "" for a load.
    """

    at: int
    kind: str
    reference: str


class LeaseContent(TransferCommand, frozen=True, kw_only=True):
    """Protect blobs and layers from garbage collection while a transfer, such as a pull, needs them.

    They may be in the store already, or still have to be downloaded. Repeating the command changes nothing.
    """

    blobs: tuple[Digest, ...] = ()
    layers: tuple[ChainID, ...] = ()


class ReportTransferDone(TransferCommand, frozen=True, kw_only=True):
    images: tuple[ImageID, ...]


class ReportTransferFailed(TransferCommand, frozen=True, kw_only=True):
    """Report that an image transfer, such as a pull, has failed.

    Its blobs and layers are kept for another attempt until `kept_until` (ns). If that is 0, they are not kept.
    """

    error: str
    kept_until: int = 0


class ReleaseLease(TransferCommand, frozen=True, kw_only=True):
    """Stop protecting the blobs and layers of an interrupted transfer, such as a pull, from garbage collection.

    `reason` is for users to read.
    """

    reason: str


class TransferBegun(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "transfer.begun"
    at: int
    kind: str
    reference: str


class ContentLeased(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "transfer.content_leased"
    blobs: tuple[Digest, ...] = ()
    layers: tuple[ChainID, ...] = ()


class TransferDone(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "transfer.done"
    images: tuple[ImageID, ...]


class TransferFailed(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "transfer.failed"
    error: str


class TransferInterrupted(Event, frozen=True, kw_only=True):
    """The transfer has failed, and its content is kept for another attempt until `kept_until` (ns)."""

    NAME: ClassVar[str] = "transfer.interrupted"
    error: str
    kept_until: int


class LeaseReleased(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "transfer.lease_released"
    reason: str


class TransferStatus(enum.Enum):
    ABSENT = "absent"
    OPEN = "open"
    DONE = "done"
    INTERRUPTED = "interrupted"
    FAILED = "failed"


class TransferState(msgspec.Struct, frozen=True, kw_only=True):
    """One pull, load, import or push of an image. Garbage collection must not delete its `blobs` and `layers`."""

    transfer_id: str
    status: TransferStatus = TransferStatus.ABSENT
    kind: str = ""
    reference: str = ""
    begun_at: int = 0
    error: str = ""
    blobs: frozenset[Digest] = frozenset()
    layers: frozenset[ChainID] = frozenset()
    kept_until: int = 0


TransferEvent = TransferBegun | ContentLeased | TransferDone | TransferFailed | TransferInterrupted | LeaseReleased
TransferCommands = BeginTransfer | LeaseContent | ReportTransferDone | ReportTransferFailed | ReleaseLease

TRANSITIONS: dict[tuple[TransferStatus, type[Event]], tuple[TransferStatus, str]] = {
    (TransferStatus.ABSENT, TransferBegun): (TransferStatus.OPEN, "user"),
    (TransferStatus.OPEN, ContentLeased): (TransferStatus.OPEN, "images reactor"),
    (TransferStatus.OPEN, TransferDone): (TransferStatus.DONE, "images reactor"),
    (TransferStatus.OPEN, TransferFailed): (TransferStatus.FAILED, "images reactor"),
    (TransferStatus.OPEN, TransferInterrupted): (TransferStatus.INTERRUPTED, "images reactor"),
    (TransferStatus.INTERRUPTED, LeaseReleased): (TransferStatus.FAILED, "images reactor"),
}

_NOTHING: frozenset[Digest] = frozenset()
_NO_LAYERS: frozenset[ChainID] = frozenset()


def evolve(state: TransferState, event: TransferEvent) -> TransferState:
    row = TRANSITIONS.get((state.status, type(event)))
    assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
    match event:
        case TransferBegun():
            return replace(state, status=row[0], kind=event.kind, reference=event.reference, begun_at=event.at)
        case ContentLeased():
            return replace(state, blobs=state.blobs | set(event.blobs), layers=state.layers | set(event.layers))
        case TransferDone():
            return replace(state, status=row[0], blobs=_NOTHING, layers=_NO_LAYERS)
        case TransferFailed():
            return replace(state, status=row[0], error=event.error, blobs=_NOTHING, layers=_NO_LAYERS)
        case TransferInterrupted():
            return replace(state, status=row[0], error=event.error, kept_until=event.kept_until)
        case LeaseReleased():
            return replace(state, status=row[0], blobs=_NOTHING, layers=_NO_LAYERS)
        case _:
            assert_never(event)


def decide(state: TransferState, command: TransferCommands) -> tuple[Event, ...]:
    match command:
        case BeginTransfer():
            assert state.status is TransferStatus.ABSENT, "transfer ids are drawn at random"
            return (TransferBegun(at=command.at, kind=command.kind, reference=command.reference),)
        case LeaseContent():
            assert state.status is TransferStatus.OPEN, "only what is under way leases"
            blobs = tuple(digest for digest in dict.fromkeys(command.blobs) if digest not in state.blobs)
            layers = tuple(chain_id for chain_id in dict.fromkeys(command.layers) if chain_id not in state.layers)
            return (ContentLeased(blobs=blobs, layers=layers),) if blobs or layers else ()
        case ReportTransferDone():
            return (TransferDone(images=command.images),) if state.status is TransferStatus.OPEN else ()
        case ReportTransferFailed():
            if state.status is not TransferStatus.OPEN:
                return ()
            if command.kept_until and (state.blobs or state.layers):
                return (TransferInterrupted(error=command.error, kept_until=command.kept_until),)
            return (TransferFailed(error=command.error),)
        case ReleaseLease():
            return (LeaseReleased(reason=command.reason),) if state.status is TransferStatus.INTERRUPTED else ()
        case _:
            assert_never(command)


DECIDER: Decider[TransferState] = Decider(
    name="transfer",
    initial=lambda key: TransferState(transfer_id=key),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status in (TransferStatus.DONE, TransferStatus.FAILED),
    commands=TransferCommands.__args__,
    events=TransferEvent.__args__,
    endings=(TransferDone, TransferFailed, LeaseReleased),
)
