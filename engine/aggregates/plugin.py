"""The life cycle of a managed plugin (`docker plugin`): it is installed, configured, enabled, upgraded and removed.

The engine writes a plugin's files completely before an event refers to them, and waits until a plugin listens before
recording it as enabled. To disable or remove a plugin, it records the event first. So there are no intent events. A
crash can only leave files or a process that the log does not know, and the next engine start removes those.
"""

import enum
from typing import ClassVar, assert_never, override

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Command, Decider, Event
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.signature import Signature
from engine.aggregates.values.plugins import PluginConfig
from engine.lib.errors import Reason, Rejected


class Release(msgspec.Struct, frozen=True, kw_only=True):
    """One version of a plugin.

    Attributes:
        tree: The id under which the plugin's files are stored.
        reference: Where it was pulled from; "" if it was created here.
        service_id: The swarm's service, if one of its tasks has installed the plugin.
        task_id: The task that has installed the plugin.
        signature: The signature that was verified when the plugin was pulled, if the image policy required one.
    """

    tree: str = ""
    reference: str = ""
    config: PluginConfig = PluginConfig()
    layers: tuple[Descriptor, ...] = ()
    service_id: str = ""
    task_id: str = ""
    signature: Signature | None = None


class PluginCommand(Command, frozen=True, kw_only=True):
    plugin_id: str

    @property
    @override
    def key(self) -> str:
        return self.plugin_id


class InstallPlugin(PluginCommand, frozen=True, kw_only=True):
    """Install a plugin, or upgrade an existing one."""

    name: str
    release: Release


class SetPlugin(PluginCommand, frozen=True, kw_only=True):
    """Replace a plugin's settings. They are encrypted JSON, because they are often credentials."""

    settings: EncryptedValue


class EnablePlugin(PluginCommand, frozen=True, kw_only=True):
    pass


class DisablePlugin(PluginCommand, frozen=True, kw_only=True):
    pass


class RemovePlugin(PluginCommand, frozen=True, kw_only=True):
    pass


class PluginEvent(Event, frozen=True, kw_only=True):
    name: str


class PluginInstalled(PluginEvent, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "plugin.installed"
    release: Release


class PluginSet(PluginEvent, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "plugin.set"
    settings: EncryptedValue


class PluginEnabled(PluginEvent, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "plugin.enabled"


class PluginDisabled(PluginEvent, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "plugin.disabled"


class PluginRemoved(PluginEvent, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "plugin.removed"


class PluginStatus(enum.Enum):
    ABSENT = "absent"
    DISABLED = "disabled"
    ENABLED = "enabled"
    REMOVED = "removed"


TRANSITIONS: dict[tuple[PluginStatus, type[Event]], tuple[PluginStatus, str]] = {
    (PluginStatus.ABSENT, PluginInstalled): (PluginStatus.DISABLED, "user"),
    (PluginStatus.DISABLED, PluginInstalled): (PluginStatus.DISABLED, "user"),
    (PluginStatus.DISABLED, PluginSet): (PluginStatus.DISABLED, "user"),
    (PluginStatus.DISABLED, PluginEnabled): (PluginStatus.ENABLED, "user"),
    (PluginStatus.ENABLED, PluginDisabled): (PluginStatus.DISABLED, "user"),
    (PluginStatus.DISABLED, PluginRemoved): (PluginStatus.REMOVED, "user"),
}


class PluginState(msgspec.Struct, frozen=True, kw_only=True):
    """One managed plugin. `name` is the short form that users see, with the tag, such as `vieux/sshfs:latest`."""

    plugin_id: str
    status: PluginStatus = PluginStatus.ABSENT
    name: str = ""
    release: Release = Release()
    settings: EncryptedValue | None = None

    @property
    def enabled(self) -> bool:
        return self.status is PluginStatus.ENABLED


AnyCommand = InstallPlugin | SetPlugin | EnablePlugin | DisablePlugin | RemovePlugin


def decide(state: PluginState, command: AnyCommand) -> tuple[Event, ...]:
    event, refusal = _event_and_refusal(state.name, command)
    if (state.status, type(event)) in TRANSITIONS:
        return (event,)
    if state.status in (PluginStatus.ABSENT, PluginStatus.REMOVED):
        raise Rejected(Reason.NOT_FOUND, f'plugin "{state.name or state.plugin_id}" not found')
    raise Rejected(Reason.CONFLICT, refusal)


def _event_and_refusal(name: str, command: AnyCommand) -> tuple[Event, str]:
    """Return a command's event, and moby's message if the plugin's status does not allow it."""
    match command:
        case InstallPlugin():
            installed = PluginInstalled(name=command.name, release=command.release)
            return installed, f"plugin must be disabled before upgrading: plugin {name} is enabled"
        case SetPlugin():
            refusal = "cannot set on an active plugin, disable plugin before setting"
            return PluginSet(name=name, settings=command.settings), refusal
        case EnablePlugin():
            return PluginEnabled(name=name), f"plugin already enabled: plugin {name} is enabled"
        case DisablePlugin():
            return PluginDisabled(name=name), f"plugin is already disabled: plugin {name} found but disabled"
        case RemovePlugin():
            return PluginRemoved(name=name), f"plugin {name} is enabled"
        case _:
            assert_never(command)


def evolve(state: PluginState, event: PluginEvent) -> PluginState:
    row = TRANSITIONS.get((state.status, type(event)))
    assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
    state = replace(state, status=row[0], name=event.name)
    if isinstance(event, PluginInstalled):
        return replace(state, release=event.release)
    return replace(state, settings=event.settings) if isinstance(event, PluginSet) else state


DECIDER: Decider[PluginState] = Decider(
    name="plugin",
    initial=lambda key: PluginState(plugin_id=key),
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status is PluginStatus.REMOVED,
    endings=(PluginRemoved,),
    commands=(InstallPlugin, SetPlugin, EnablePlugin, DisablePlugin, RemovePlugin),
    events=(PluginInstalled, PluginSet, PluginEnabled, PluginDisabled, PluginRemoved),
)
