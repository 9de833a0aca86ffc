"""The messages about tasks, after the first frames `TasksHello`, `LogsRequest` and `LogsHello` (frames.py)."""

from collections.abc import Mapping
from typing import Annotated

import msgspec

from engine.aggregates.swarm.task import Observation
from engine.aggregates.values.swarm.service import TaskID
from engine.lib.errors import Reason
from engine.planning.swarm.assignment.items import AnyItem
from engine.raft.peers.frames import NodeRequest, Refusal

QUIET_S = 5.0
"""A manager sends a frame at least this often, because the kernel of a frozen one would keep the connection open."""
REPORTS_MAX = 100
ERROR_LENGTH_MAX = 1024
ShortText = Annotated[str, msgspec.Meta(max_length=255)]
# These limits are small, because every node of a network gets all its attachments in one item.
NAMES_MAX = 16
NAME_LENGTH_MAX = 128
ADDRESS_LENGTH_MAX = 45
AttachmentName = Annotated[str, msgspec.Meta(max_length=NAME_LENGTH_MAX, pattern="^[ -~]*$")]
AttachmentAddress = Annotated[str, msgspec.Meta(max_length=ADDRESS_LENGTH_MAX)]


class ItemChanges(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Changes of a node's assignments since the connection began.

    Attributes:
        items: The new values by key; None removes an item.
        is_last: Whether the node has a complete state after this frame, and should act on it.
    """

    items: Mapping[str, AnyItem | None]
    is_last: bool


class TaskReports(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """What a node has observed of its tasks."""

    seen: Annotated[dict[TaskID, Observation], msgspec.Meta(max_length=REPORTS_MAX)]


class AttachmentReport(msgspec.Struct, frozen=True, array_like=True, tag="GuestReport"):
    """A standalone container has joined or left a swarm network, which is named by its name or id."""

    network: ShortText
    container_id: AttachmentName
    wanted: Annotated[tuple[AttachmentAddress, ...], msgspec.Meta(max_length=2)] = ()
    names: Annotated[tuple[AttachmentName, ...], msgspec.Meta(max_length=NAMES_MAX)] = ()
    has_left: bool = False
    mac_address: AttachmentAddress = ""


class AttachmentReply(msgspec.Struct, frozen=True, array_like=True, tag="GuestAnswer"):
    """The reply to an `AttachmentReport`. If it was refused, `network_id` is empty, and the rest says why."""

    report: AttachmentReport
    network_id: str = ""
    reason: Reason = Reason.SYSTEM
    message: str = ""


class VolumeReport(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """The node has unmounted a cluster volume, or has failed to. `serial` identifies the publication."""

    volume_id: ShortText
    serial: int
    error: Annotated[str, msgspec.Meta(max_length=ERROR_LENGTH_MAX)] = ""


class LogLines(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """Lines of a task's log. None instead of a frame ends the node's logs.

    The receiver answers each frame with `true` when it has passed it on.

    Attributes:
        lines: (text, stream, time, attributes) of each.
        error: Why the task's log cannot be read; "" if it can.
    """

    task_id: TaskID
    lines: tuple[tuple[str, str, str, Mapping[str, str] | None], ...] = ()
    error: str = ""


ToNode = ItemChanges | AttachmentReply | NodeRequest | Refusal
TO_NODE: msgspec.msgpack.Decoder[ToNode] = msgspec.msgpack.Decoder(ToNode)
FromNode = TaskReports | AttachmentReport | VolumeReport
FROM_NODE: msgspec.msgpack.Decoder[FromNode] = msgspec.msgpack.Decoder(FromNode)
LOG_LINES: msgspec.msgpack.Decoder[LogLines | None] = msgspec.msgpack.Decoder(LogLines | None)
RECEIPT = msgspec.msgpack.Decoder(bool)
