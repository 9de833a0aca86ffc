"""Converts recorded events to messages of Docker's `/events`.

Owns: which event makes which message, and the attributes of its subject (name, image, labels) that later events do not
have. Does not know: where messages are stored, who reads them, API versions.

One recorded event makes no message, or several in a fixed order, so the order that Docker's clients rely on is
always right. An action without a change of state (attach, top, export) has its own event, `container.noted`
(docs/internals/design/api.md).
"""

import hashlib
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from engine.aggregates import plugin, timer, upgrade, volume
from engine.aggregates.container import events as container
from engine.aggregates.container import exec as exec_
from engine.aggregates.decider import Event, Recorded
from engine.aggregates.image import image, transfer
from engine.aggregates.network import network
from engine.aggregates.swarm import membership
from engine.aggregates.system import conditions, daemon, drift, prune
from engine.aggregates.values.container.signals import SIGKILL
from engine.aggregates.values.encrypted import PLACEHOLDER
from engine.aggregates.values.image.reference import familiar, familiar_name

CURSORS_PER_EVENT = 1024
"""A cursor is position x CURSORS_PER_EVENT + index within the event.

An event with more messages, such as the start of a container with many volumes, moves those of the next events back.
"""

MESSAGE_KINDS = frozenset(
    {
        "conditions",
        "container",
        "daemon",
        "timer",
        "upgrade",
        "drift",
        "exec",
        "image",
        "membership",
        "network",
        "plugin",
        "prune",
        "transfer",
        "volume",
    }
)
"""Aggregates whose events can become messages."""

INLINE_LABELS_BYTES_MAX = 4096
"""Larger labels are stored once, and not with each message."""
_ENTRY_BYTES = 100
_MESSAGE_BYTES = 300
"""The memory for the objects of an attribute and of a message, beside their text."""


class Labels(msgspec.Struct, frozen=True, array_like=True):
    """The labels of a container or an image. All its messages share this object, because it can have megabytes.

    Attributes:
        size: The estimated size in memory, in bytes.
        digest: Identifies large labels in files; b"" for small ones.
        sealed_size: At most how many bytes the encrypted values add when a client gets them.
    """

    values: Mapping[str, str] = {}
    size: int = 0
    digest: bytes = b""
    sealed_size: int = 0

    @classmethod
    def of(cls, values: Mapping[str, str]) -> Labels:
        size = _size_of(values)
        is_large = size > INLINE_LABELS_BYTES_MAX
        return cls(values, size, hashlib.sha256(msgspec.msgpack.encode(values)).digest() if is_large else b"")


NO_LABELS = Labels()


class FeedMessage(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """One message of `/events`.

    Attributes:
        cursor: The message's position in the feed. Cursors increase, with gaps.
        time_ns: When it happened, as a Unix time in ns.
        details: The message's attributes without the labels.
        own_size: The message's estimated bytes in memory, without the labels.
        scope: "swarm" for a change in the swarm's log, and "local" for one on this host.
    """

    cursor: int
    time_ns: int
    type: str
    action: str
    actor_id: str
    details: Mapping[str, str]
    labels: Labels = NO_LABELS
    own_size: int = 0
    scope: str = "local"

    @property
    def attributes(self) -> Mapping[str, str]:
        """The labels and the details, as Docker shows them."""
        return {**self.labels.values, **self.details}

    @property
    def size(self) -> int:
        """Its estimated bytes in memory, with the labels."""
        return self.own_size + self.labels.size


def first_messages(messages: Iterable[FeedMessage], bytes_max: int) -> list[FeedMessage]:
    """Return as many of the first messages as fit into a number of bytes, but at least one if there is any."""
    taken: list[FeedMessage] = []
    for message in messages:
        bytes_max -= message.size
        if taken and bytes_max < 0:
            break
        taken.append(message)
    return taken


class _Labelled(NamedTuple):
    """The attributes of a message whose subject has labels."""

    labels: Labels
    details: Mapping[str, str]


class ContainerSubject(msgspec.Struct, frozen=True, kw_only=True):
    """The data of a container that messages contain.

    Attributes:
        networks: The ids of the networks that it is on now.
        volumes: (name, driver, destination, is writable) of each mounted volume.
        first_signal: The first signal that was sent since its last pause; 0 if there was none.
    """

    name: str
    image: str
    labels: Labels
    networks: tuple[str, ...] = ()
    volumes: tuple[tuple[str, str, str, bool], ...] = ()
    started_at: int = 0
    health: str = ""
    restarting: bool = False
    ran_out_of_memory: bool = False
    first_signal: int = 0

    def attributes(self, **extra: str) -> _Labelled:
        image = {"image": self.image} if self.image else {}
        return _Labelled(self.labels, {**image, "name": self.name, **extra})


class Subjects(msgspec.Struct, kw_only=True):
    """Data from earlier events that messages of later events need, by key."""

    containers: dict[str, ContainerSubject] = {}
    networks: dict[str, tuple[str, str]] = {}
    volumes: dict[str, str] = {}
    images: dict[str, Labels] = {}
    execs: dict[str, tuple[str, str]] = {}
    transfers: dict[str, tuple[str, str, str]] = {}


class EventTranslator:
    """Updates `subjects` and returns messages: call `messages_of` once for each event, in order."""

    def __init__(self) -> None:
        self.subjects = Subjects()
        self.cursor = 0
        """No message so far has a later one."""

    def messages_of(self, recorded: Recorded) -> list[FeedMessage]:
        make_drafts = MESSAGE_MAKERS.get(type(recorded.event))
        drafts = [] if make_drafts is None else make_drafts(self, recorded.key, recorded)
        own_cursor = recorded.position * CURSORS_PER_EVENT
        first_cursor = max(own_cursor, self.cursor + 1)
        self.cursor = max(own_cursor, first_cursor + len(drafts) - 1)
        return [_message(cursor, recorded, draft) for cursor, draft in enumerate(drafts, first_cursor)]

    # -- containers ----------------------------------------------------------------------------------------------------

    def _container(self, key: str, recorded: Recorded) -> list[Draft]:
        event = recorded.event
        if isinstance(event, container.ContainerCreated):
            subject = self.subjects.containers[key] = _subject(event)
            return [("container", "create", key, subject.attributes())]
        before = self.subjects.containers.get(key)
        if before is None:
            return []
        subject, messages = self._change(key, before, recorded)
        self.subjects.containers[key] = subject
        if isinstance(event, container.ContainerRemoved):
            del self.subjects.containers[key]
        return messages

    def _change(self, key: str, before: ContainerSubject, recorded: Recorded) -> tuple[ContainerSubject, list[Draft]]:
        match recorded.event:
            case container.ContainerStarted() as event:
                return self._started(key, before, event)
            case container.ContainerExited() as event:
                return self._exited(key, before, event)
            case container.ContainerStartRequested(restart=restart):
                return replace(before, restarting=True) if restart else before, []
            case container.ContainerOutOfMemory():
                return replace(before, ran_out_of_memory=True), [("container", "oom", key, before.attributes())]
            case container.ContainerConnected(endpoint=endpoint) if endpoint is not None:
                connected = replace(before, networks=(*before.networks, endpoint.network_id))
                return connected, [self._network_message("connect", endpoint.network_id, key)]
            case container.ContainerDisconnected(network_id=network_id) if network_id in before.networks:
                disconnected = replace(
                    before, networks=tuple(other for other in before.networks if other != network_id)
                )
                return disconnected, [self._network_message("disconnect", network_id, key)]
            case container.ContainerRenamed() as event:
                renamed = replace(before, name=event.name.removeprefix("/"))
                old_name = "/" + event.old_name.removeprefix("/")
                return renamed, [("container", "rename", key, renamed.attributes(oldName=old_name))]
            case container.ContainerCommitted() as event:
                extra = {"comment": event.comment, "imageID": event.image_id, "imageRef": familiar(event.reference)}
                return before, [("container", "commit", key, before.attributes(**extra))]
            case container.ContainerNoted() as event:
                return before, [("container", event.action, key, before.attributes(**event.attributes))]
            case container.ContainerHealthReported() as event:
                status = event.status.value
                messages: list[Draft] = []
                if status not in (before.health, "starting", "none"):
                    messages.append(("container", f"health_status: {status}", key, before.attributes()))
                return replace(before, health=status), messages
            case container.ContainerStartFailed():
                return replace(before, restarting=False), []
            case container.ContainerStopped() as event:
                return replace(before, restarting=event.restart), [("container", "stop", key, before.attributes())]
            case container.ContainerStopRequested(signal=signal) | container.ContainerKillRequested(signal=signal):
                signalled = replace(before, first_signal=before.first_signal or signal)
                return signalled, [("container", "kill", key, before.attributes(signal=str(signal)))]
            case container.ContainerPaused():
                return replace(before, first_signal=0), [("container", "pause", key, before.attributes())]
            case container.ContainerUnpaused() if before.first_signal == SIGKILL:
                return before, []  # It is thawed only so that it can die, which dockerd does not report.
            case event:
                action = _CONTAINER_ACTIONS.get(type(event))
                return before, [("container", action, key, before.attributes())] if action else []

    def _started(
        self, key: str, before: ContainerSubject, event: container.ContainerStarted
    ) -> tuple[ContainerSubject, list[Draft]]:
        networks = tuple(endpoint.network_id for endpoint in event.endpoints)
        after = replace(
            before, networks=networks, started_at=event.at, health="", restarting=False, ran_out_of_memory=False
        )
        messages = [_mount_message(key, *entry) for entry in before.volumes]
        messages += [self._network_message("connect", network_id, key) for network_id in networks]
        messages.append(("container", "start", key, after.attributes()))
        if before.restarting:
            messages.append(("container", "restart", key, after.attributes()))
        return after, messages

    def _exited(
        self, key: str, before: ContainerSubject, event: container.ContainerExited
    ) -> tuple[ContainerSubject, list[Draft]]:
        duration_s = max(event.at - before.started_at, 0) // 1_000_000_000 if before.started_at else 0
        restarting = {"restarting": "true"} if event.will_restart else {}
        exit_attributes = before.attributes(exitCode=str(event.exit_code), execDuration=str(duration_s), **restarting)
        is_unreported_oom = event.oom_killed and not before.ran_out_of_memory
        messages: list[Draft] = [("container", "oom", key, before.attributes())] if is_unreported_oom else []
        messages += [self._network_message("disconnect", network_id, key) for network_id in before.networks]
        messages += [
            ("volume", "unmount", name, {"container": key, "driver": driver}) for name, driver, _, _ in before.volumes
        ]
        messages.append(("container", "die", key, exit_attributes))
        return replace(before, networks=()), messages

    def _network_message(self, action: str, network_id: str, container_id: str) -> Draft:
        name, driver = self.subjects.networks.get(network_id, ("", ""))
        return ("network", action, network_id, {"container": container_id, "name": name, "type": driver})

    # -- everything else -----------------------------------------------------------------------------------------------

    def _exec(self, key: str, recorded: Recorded) -> list[Draft]:
        event = recorded.event
        if isinstance(event, exec_.ExecCreated):
            self.subjects.execs[key] = (event.container_id, event.entrypoint)
        container_id, program = self.subjects.execs.get(key, ("", ""))
        subject = self.subjects.containers.get(container_id)
        if isinstance(event, exec_.ExecRemoved):
            self.subjects.execs.pop(key, None)
        if subject is None:
            return []
        match event:
            case exec_.ExecCreated():
                return [("container", f"exec_create: {program}", container_id, subject.attributes(execID=key))]
            case exec_.ExecStarted():
                return [("container", f"exec_start: {program}", container_id, subject.attributes(execID=key))]
            case exec_.ExecExited(exit_code=126 | 127) if event.error:  # No process has run, so none has died.
                return [("container", f"exec_start: {program}", container_id, subject.attributes(execID=key))]
            case exec_.ExecExited(exit_code=code):
                attributes = subject.attributes(execID=key, exitCode=str(code))
                return [("container", "exec_die", container_id, attributes)]
            case _:
                return []

    def _image(self, key: str, recorded: Recorded) -> list[Draft]:
        match recorded.event:
            case image.ImageAdded(labels=labels):
                self.subjects.images[key] = Labels.of(labels)
                return [("image", "create", key, self._image_attributes(key, key))]
            case image.ImageTagged(reference=name):
                if self._is_part_of_transfer(recorded):
                    return []  # A pull or load also tags, but has one message for the whole transfer.
                return [("image", "tag", key, self._image_attributes(key, familiar(name)))]
            case image.ImageUntagged(implied=False):
                return [("image", "untag", key, self._image_attributes(key, key))]
            case image.ImageNoted(action=action):
                return [("image", action, key, self._image_attributes(key, key))]
            case image.ImageRemoved():
                self.subjects.images.pop(key, None)
                return [("image", "delete", key, {"name": key})]
            case _:
                return []

    def _image_attributes(self, image_id: str, name: str) -> _Labelled:
        return _Labelled(self.subjects.images.get(image_id, NO_LABELS), {"name": name})

    def _is_part_of_transfer(self, recorded: Recorded) -> bool:
        correlation = recorded.cause.correlation
        return any(correlation == other for _, _, other in self.subjects.transfers.values())

    def _transfer(self, key: str, recorded: Recorded) -> list[Draft]:
        event = recorded.event
        if isinstance(event, transfer.TransferBegun):
            self.subjects.transfers[key] = (event.kind, event.reference, recorded.cause.correlation)
            return []
        if not isinstance(event, transfer.TransferDone | transfer.TransferFailed | transfer.TransferInterrupted):
            return []  # Leased content makes no message.
        kind, name, _ = self.subjects.transfers.pop(key, ("", "", ""))
        if not isinstance(event, transfer.TransferDone):
            return []
        if kind in ("pull", "push"):
            first_image = event.images[0] if event.images else ""
            return [("image", kind, familiar(name), self._image_attributes(first_image, familiar_name(name)))]
        return [
            ("image", kind, image_id, self._image_attributes(image_id, familiar(name) or image_id))
            for image_id in event.images
        ]

    def _network(self, key: str, recorded: Recorded) -> list[Draft]:
        match recorded.event:
            case network.NetworkCreateRequested(settings=settings, predefined=predefined):
                self.subjects.networks[key] = (settings.name, settings.driver)
                # The engine creates the predefined networks at its first start. dockerd sends no message for them
                # either.
                return [] if predefined else [("network", "create", key, self._network_attributes(key))]
            case network.NetworkRemoved():
                attributes = self._network_attributes(key)
                self.subjects.networks.pop(key, None)
                return [("network", "destroy", key, attributes)]
            case _:
                return []

    def _network_attributes(self, key: str) -> dict[str, str]:
        name, driver = self.subjects.networks.get(key, ("", ""))
        return {"name": name, "type": driver}

    def _volume(self, key: str, recorded: Recorded) -> list[Draft]:
        match recorded.event:
            case volume.VolumeCreated(driver=driver):
                self.subjects.volumes[key] = driver
                return [("volume", "create", key, {"driver": driver})]
            case volume.VolumeRemoved():
                return [("volume", "destroy", key, {"driver": self.subjects.volumes.pop(key, "local")})]
            case _:
                return []

    def _daemon(self, key: str, recorded: Recorded) -> list[Draft]:
        assert isinstance(recorded.event, daemon.DaemonReloaded), "no other event of the engine makes a message"
        return [("daemon", "reload", key, recorded.event.attributes)]

    def _cluster(self, _key: str, recorded: Recorded) -> list[Draft]:
        event = recorded.event
        assert isinstance(event, membership.ClusterChanged), "no other event of the membership makes one"
        drafts: list[Draft] = [(event.type, event.action, event.actor_id, event.attributes)]
        if event.report:
            details = {"name": event.attributes["name"], "text": event.report, "container": "", "urgent": "true"}
            drafts.append(("daemon", "update_reported", "", details))
        return drafts

    def _drift(self, _key: str, recorded: Recorded) -> list[Draft]:
        """Return a message that Docker does not have: a difference was repaired, or could not be."""
        event = recorded.event
        assert isinstance(event, drift.DriftRepaired | drift.DriftLeft), "no other event of drift makes a message"
        attributes = {"kind": event.difference.kind, "deviation": event.difference.deviation.value}
        error = event.error if isinstance(event, drift.DriftLeft) else ""
        described = {**attributes, "subject": event.difference.subject, "owner": event.difference.owner, "error": error}
        return [("daemon", "drift", "", described)]

    def _condition(self, _key: str, recorded: Recorded) -> list[Draft]:
        """Return a message that Docker does not have: something is wrong, or no longer is."""
        event = recorded.event
        assert isinstance(event, conditions.ConditionRaised | conditions.ConditionCleared), "these are all its events"
        action = "condition_raised" if isinstance(event, conditions.ConditionRaised) else "condition_cleared"
        condition = event.condition
        identity = {"kind": condition.kind, "subject": condition.subject, "severity": condition.severity.value}
        details = {"cause": condition.cause, "remedy": condition.remedy, "since": str(condition.since)}
        return [("daemon", action, "", identity | details)]

    def _report(self, key: str, recorded: Recorded) -> list[Draft]:
        """Return a message that Docker does not have: the text about an upgrade."""
        assert isinstance(recorded.event, upgrade.OutcomeReported), "no other event of an upgrade makes a message"
        report = recorded.event.outcome
        details = {"name": key, "text": "\n".join(report.lines), "container": report.container_id}
        details["urgent"] = str(report.is_urgent).lower()
        return [("daemon", "update_reported", "", details)] if report.is_news else []

    def _summary(self, key: str, recorded: Recorded) -> list[Draft]:
        """Like `_report`, for a run that has taken all projects."""
        assert isinstance(recorded.event, timer.TimerRunReported), "no other event of a timer makes a message"
        details = {"name": f"{key} --all", "text": "\n".join(recorded.event.lines), "container": "", "urgent": "false"}
        return [("daemon", "update_reported", "", details)] if recorded.event.lines else []

    def _plugin(self, key: str, recorded: Recorded) -> list[Draft]:
        event = recorded.event
        assert isinstance(event, plugin.PluginEvent), "all events of plugins have the name"
        pulled = isinstance(event, plugin.PluginInstalled) and event.release.reference
        return [("plugin", "pull" if pulled else _PLUGIN_ACTIONS[type(event)], key, {"name": event.name})]

    def _prune(self, key: str, recorded: Recorded) -> list[Draft]:
        assert isinstance(recorded.event, prune.Pruned), "prunes have one event"
        return [(key, "prune", "", {"reclaimed": str(recorded.event.reclaimed_bytes)})]


Draft = tuple[str, str, str, Mapping[str, str] | _Labelled]
"""Type, action, actor's id, attributes."""

_PLUGIN_ACTIONS: Mapping[type[Event], str] = {
    plugin.PluginInstalled: "create",
    plugin.PluginEnabled: "enable",
    plugin.PluginDisabled: "disable",
    plugin.PluginRemoved: "remove",
}
_CONTAINER_ACTIONS: Mapping[type[Event], str] = {
    container.ContainerCheckpointed: "checkpoint",
    container.ContainerUnpaused: "unpause",
    container.ContainerUpdated: "update",
    container.ContainerUpdateFailed: "update",
    container.ContainerRemoved: "destroy",
}


MessageMaker = Callable[[EventTranslator, str, Recorded], list[Draft]]

MESSAGE_MAKERS: Mapping[type[Event], MessageMaker] = {
    **dict.fromkeys(
        (
            container.ContainerCreated,
            container.ContainerStartRequested,
            container.ContainerStarted,
            container.ContainerStartFailed,
            container.ContainerStopRequested,
            container.ContainerKillRequested,
            container.ContainerPaused,
            container.ContainerOutOfMemory,
            container.ContainerExited,
            container.ContainerStopped,
            container.ContainerHealthReported,
            container.ContainerCommitted,
            container.ContainerNoted,
            container.ContainerRenamed,
            container.ContainerConnected,
            container.ContainerDisconnected,
            *_CONTAINER_ACTIONS,
        ),
        EventTranslator._container,
    ),
    **dict.fromkeys((exec_.ExecCreated, exec_.ExecStarted, exec_.ExecExited, exec_.ExecRemoved), EventTranslator._exec),
    **dict.fromkeys(
        (image.ImageAdded, image.ImageTagged, image.ImageUntagged, image.ImageNoted, image.ImageRemoved),
        EventTranslator._image,
    ),
    **dict.fromkeys((network.NetworkCreateRequested, network.NetworkRemoved), EventTranslator._network),
    **dict.fromkeys((volume.VolumeCreated, volume.VolumeRemoved), EventTranslator._volume),
    **dict.fromkeys(
        (transfer.TransferBegun, transfer.TransferDone, transfer.TransferFailed, transfer.TransferInterrupted),
        EventTranslator._transfer,
    ),
    daemon.DaemonReloaded: EventTranslator._daemon,
    membership.ClusterChanged: EventTranslator._cluster,
    conditions.ConditionRaised: EventTranslator._condition,
    conditions.ConditionCleared: EventTranslator._condition,
    upgrade.OutcomeReported: EventTranslator._report,
    timer.TimerRunReported: EventTranslator._summary,
    drift.DriftRepaired: EventTranslator._drift,
    drift.DriftLeft: EventTranslator._drift,
    **dict.fromkeys(_PLUGIN_ACTIONS, EventTranslator._plugin),
    prune.Pruned: EventTranslator._prune,
}
"""The events that make messages, or change the contents of later messages."""


def _message(cursor: int, recorded: Recorded, draft: Draft) -> FeedMessage:
    kind, action, actor_id, attributes = draft
    labels, details = attributes if isinstance(attributes, _Labelled) else (NO_LABELS, attributes)
    return FeedMessage(
        cursor=cursor,
        time_ns=recorded.time_ns,
        type=kind,
        action=action,
        actor_id=actor_id,
        details=details,
        labels=labels,
        own_size=_MESSAGE_BYTES + len(action) + len(actor_id) + _size_of(details) + labels.sealed_size,
        scope="swarm" if isinstance(recorded.event, membership.ClusterChanged) else "local",
    )


def _size_of(attributes: Mapping[str, str]) -> int:
    return len(msgspec.json.encode(attributes)) + _ENTRY_BYTES * len(attributes)


def _subject(event: container.ContainerCreated) -> ContainerSubject:
    labels = Labels.of(event.config.labels or {})
    if event.config_secrets is not None and PLACEHOLDER in labels.values.values():
        labels = replace(labels, sealed_size=len(event.config_secrets.box))
    return ContainerSubject(
        name=event.name.removeprefix("/"),
        image=event.config.image,
        labels=labels,
        volumes=tuple(
            (mount.name, mount.driver or "local", mount.destination, mount.rw)
            for mount in event.mounts
            if mount.type == "volume"
        ),
    )


def _mount_message(container_id: str, name: str, driver: str, destination: str, rw: bool) -> Draft:
    attributes = {
        "container": container_id,
        "destination": destination,
        "driver": driver,
        "propagation": "",
        "read/write": "true" if rw else "false",
    }
    return ("volume", "mount", name, attributes)
