"""The configuration in force, which a reload can change while the engine runs."""

from msgspec.structs import replace

from engine.aggregates.container.rules import RuleFacts
from engine.config.daemon import BUILT_IN_RUNTIMES, DaemonConfig
from engine.lib.concurrency.waiting import Notifier
from engine.planning.host_profile import HostProfile


class LiveSettings:
    """The engine's current configuration, and what it knows about its host.

    Attributes:
        facts: The facts against which new containers and volumes are checked, including the configured runtimes.
        reloads: Notified whenever `config` is replaced.
        applies_restart_policies: False for an engine that runs only for a command, such as `ishmaeld teardown`.
    """

    def __init__(self, config: DaemonConfig, host: HostProfile) -> None:
        self.config = config
        self.host = host
        self.facts: RuleFacts = host.rules
        self.reloads = Notifier()
        self.applies_restart_policies = True

    def reload(self, config: DaemonConfig) -> None:
        self.config = config
        self.facts = replace(self.facts, runtimes=frozenset({*BUILT_IN_RUNTIMES, *config.runtimes}))
        self.reloads.notify()
