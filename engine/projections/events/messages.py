"""Converts recorded events to messages of Docker's `/events`.

Owns: which event makes which message, and the attributes of its subject (name, image, labels) that later events do not
have. Does not know: where messages are stored, who reads them, API versions.

One recorded event makes no message, or several in a fixed order, so the order that Docker's clients rely on (EVT-05) is
always right. An action without a change of state (attach, top, export) has its own event, `container.noted`
(docs/internals/design/api.md).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec
from msgspec.structs import replace

from engine.aggregates import plugin, volume
from engine.aggregates.container import events as container
from engine.aggregates.container import exec as exec_
from engine.aggregates.decider import Event, Recorded
from engine.aggregates.image import image, transfer
from engine.aggregates.network import network
from engine.aggregates.swarm import membership
from engine.aggregates.system import conditions, daemon, drift, prune
from engine.aggregates.values.image import reference
from engine.errors import Rejected

MESSAGES_PER_EVENT_MAX = 1024
"""A cursor is position x MESSAGES_PER_EVENT_MAX + index within the event."""

MESSAGE_KINDS = frozenset(
    {
        "conditions",
        "container",
        "daemon",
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

CLUSTER_TYPES = frozenset({"node", "secret", "config", "service"})
"""What only a cluster has."""

Attributes = Mapping[str, str]


class FeedMessage(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """One message of `/events`.

    Attributes:
        cursor: Its position in the feed. Cursors increase, with gaps.
        time_ns: UTC nanoseconds.
    """

    cursor: int
    time_ns: int
    type: str
    action: str
    actor_id: str
    attributes: Mapping[str, str]

    @property
    def scope(self) -> str:
        """Docker's word for where it happened."""
        return "swarm" if self.type in CLUSTER_TYPES else "local"


class ContainerSubject(msgspec.Struct, frozen=True, kw_only=True):
    """The data of a container that messages contain.

    Attributes:
        networks: The ids of the networks that it is on now.
        volumes: (name, driver, destination, is writable) of each mounted volume.
    """

    name: str
    image: str
    labels: Mapping[str, str]
    networks: tuple[str, ...] = ()
    volumes: tuple[tuple[str, str, str, bool], ...] = ()
    started_at: int = 0
    health: str = ""
    restarting: bool = False
    ran_out_of_memory: bool = False

    def attributes(self, **extra: str) -> dict[str, str]:
        image = {"image": self.image} if self.image else {}
        return {**self.labels, **image, "name": self.name, **extra}


class Subjects(msgspec.Struct, kw_only=True):
    """Data from earlier events that messages of later events need, by key."""

    containers: dict[str, ContainerSubject] = {}
    networks: dict[str, tuple[str, str]] = {}
    volumes: dict[str, str] = {}
    images: dict[str, Mapping[str, str]] = {}
    execs: dict[str, tuple[str, str]] = {}
    transfers: dict[str, tuple[str, str, str]] = {}


class EventTranslator:
    """Updates `subjects` and returns messages: call `messages_of` once for each event, in order."""

    def __init__(self) -> None:
        self.subjects = Subjects()

    def messages_of(self, recorded: Recorded) -> list[FeedMessage]:
        make_drafts = MESSAGE_MAKERS.get(type(recorded.event))
        if make_drafts is None:
            return []
        first_cursor = recorded.position * MESSAGES_PER_EVENT_MAX
        time_ns = recorded.time_ns
        return [
            FeedMessage(
                cursor=first_cursor + index,
                time_ns=time_ns,
                type=kind,
                action=action,
                actor_id=actor,
                attributes=attributes,
            )
            for index, (kind, action, actor, attributes) in enumerate(make_drafts(self, recorded.key, recorded))
        ]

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
            case container.ContainerDisconnected(network_id=network_id):
                disconnected = replace(
                    before, networks=tuple(other for other in before.networks if other != network_id)
                )
                return disconnected, [self._network_message("disconnect", network_id, key)]
            case container.ContainerRenamed() as event:
                renamed = replace(before, name=event.name.removeprefix("/"))
                old_name = "/" + event.old_name.removeprefix("/")
                return renamed, [("container", "rename", key, renamed.attributes(oldName=old_name))]
            case container.ContainerCommitted() as event:
                extra = {"comment": event.comment, "imageID": event.image_id, "imageRef": _familiar(event.reference)}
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
                return before, [("container", "kill", key, before.attributes(signal=str(signal)))]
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
        exit_attributes = before.attributes(exitCode=str(event.exit_code), execDuration=str(duration_s))
        is_unreported_oom = event.oom_killed and not before.ran_out_of_memory
        messages: list[Draft] = [("container", "oom", key, before.attributes())] if is_unreported_oom else []
        messages.append(("container", "die", key, exit_attributes))
        messages += [self._network_message("disconnect", network_id, key) for network_id in before.networks]
        messages += [
            ("volume", "unmount", name, {"container": key, "driver": driver}) for name, driver, _, _ in before.volumes
        ]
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
            case exec_.ExecExited(exit_code=code):
                attributes = subject.attributes(execID=key, exitCode=str(code))
                return [("container", "exec_die", container_id, attributes)]
            case _:
                return []

    def _image(self, key: str, recorded: Recorded) -> list[Draft]:
        match recorded.event:
            case image.ImageAdded(labels=labels):
                self.subjects.images[key] = labels
                return [("image", "create", key, {**labels, "name": key})]
            case image.ImageTagged(reference=name):
                if self._is_part_of_transfer(recorded):
                    return []  # A pull or load also tags, but has one message for the whole transfer.
                return [("image", "tag", key, {**self.subjects.images.get(key, {}), "name": _familiar(name)})]
            case image.ImageUntagged():
                return [("image", "untag", key, {**self.subjects.images.get(key, {}), "name": key})]
            case image.ImageNoted(action=action):
                return [("image", action, key, {**self.subjects.images.get(key, {}), "name": key})]
            case image.ImageRemoved():
                self.subjects.images.pop(key, None)
                return [("image", "delete", key, {"name": key})]
            case _:
                return []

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
            labels = self.subjects.images.get(event.images[0], {}) if event.images else {}
            return [("image", kind, _familiar(name), {**labels, "name": _familiar_name(name)})]
        return [
            ("image", kind, image_id, {**self.subjects.images.get(image_id, {}), "name": _familiar(name) or image_id})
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
        return [(event.type, event.action, event.actor_id, event.attributes)]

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
        return [("daemon", action, "", {**identity, "cause": condition.cause, "remedy": condition.remedy})]

    def _plugin(self, key: str, recorded: Recorded) -> list[Draft]:
        event = recorded.event
        assert isinstance(event, plugin.PluginEvent), "all events of plugins have the name"
        pulled = isinstance(event, plugin.PluginInstalled) and event.release.reference
        return [("plugin", "pull" if pulled else _PLUGIN_ACTIONS[type(event)], key, {"name": event.name})]

    def _prune(self, key: str, recorded: Recorded) -> list[Draft]:
        assert isinstance(recorded.event, prune.Pruned), "prunes have one event"
        return [(key, "prune", "", {"reclaimed": str(recorded.event.reclaimed_bytes)})]


Draft = tuple[str, str, str, Mapping[str, str]]
"""Type, action, actor's id, attributes."""

_PLUGIN_ACTIONS: Mapping[type[Event], str] = {
    plugin.PluginInstalled: "create",
    plugin.PluginEnabled: "enable",
    plugin.PluginDisabled: "disable",
    plugin.PluginRemoved: "remove",
}
_CONTAINER_ACTIONS: Mapping[type[Event], str] = {
    container.ContainerCheckpointed: "checkpoint",
    container.ContainerPaused: "pause",
    container.ContainerUnpaused: "unpause",
    container.ContainerUpdated: "update",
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
    drift.DriftRepaired: EventTranslator._drift,
    drift.DriftLeft: EventTranslator._drift,
    **dict.fromkeys(_PLUGIN_ACTIONS, EventTranslator._plugin),
    prune.Pruned: EventTranslator._prune,
}
"""The events that make messages, or change the contents of later messages."""


def _subject(event: container.ContainerCreated) -> ContainerSubject:
    return ContainerSubject(
        name=event.name.removeprefix("/"),
        image=event.config.image,
        labels=event.config.labels or {},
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


def _familiar(text: str) -> str:
    try:
        return reference.parse(text).familiar
    except Rejected:
        return text


def _familiar_name(text: str) -> str:
    try:
        return reference.parse(text).familiar_name
    except Rejected:
        return text
