"""What the right to each action gives a client, beyond what its name says. Pure.

Every route's action must be in this table. docs/reference/actions.md is generated from it, and the engine warns of
rules that allow an action that is not plain.
"""

import enum
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from engine.config.authorization import Rule, allows


class Risk(enum.Enum):
    """The most that an action can give to a client."""

    ROOT = "can lead to root on the host"
    SECRETS = "can show secrets"
    PLAIN = "does only what its name says"


class ActionGroup(NamedTuple):
    """Actions with the same risk for the same reason. Their names are separated by spaces."""

    risk: Risk
    actions: str
    reason: str


DELETING = ActionGroup(
    Risk.PLAIN,
    "container.remove container.prune image.remove image.prune volume.remove volume.prune network.remove "
    "network.prune build.prune config.remove secret.remove service.remove node.remove plugin.remove cursor.remove "
    "snapshot.remove undo.forget upgrade.remove backup.remove",
    "They delete data.",
)
GROUPS = (
    ActionGroup(
        Risk.ROOT, "container.create service.create service.update backup.create", "A container can mount the host."
    ),
    ActionGroup(
        Risk.ROOT,
        "container.exec exec.start container.attach container.copy-to",
        "They run commands or write files in any container, also a privileged one.",
    ),
    ActionGroup(Risk.ROOT, "container.host-userns", "The container acts as the host's root, or as a bind's owner."),
    ActionGroup(Risk.ROOT, "container.checkpoint", "It writes a container's memory to any folder."),
    ActionGroup(Risk.ROOT, "container.rename", "A container can take a name to which a rule gives more rights."),
    ActionGroup(Risk.ROOT, "build.run", "It runs commands, and can replace or push any image."),
    ActionGroup(
        Risk.ROOT,
        "image.load image.import image.tag container.commit",
        "They replace the images that others run. An import also fetches any URL that the host can reach.",
    ),
    ActionGroup(Risk.ROOT, "volume.create", "A volume that others will use can be any folder or device of the host."),
    ActionGroup(Risk.ROOT, "upgrade.rollback upgrade.run update.run", "They can start privileged containers again."),
    ActionGroup(
        Risk.ROOT,
        "import.container import.image import.network import.progress import.status import.volume",
        "They are meant for `ishmaeld migrate`, and can create any container, volume, network or image.",
    ),
    ActionGroup(Risk.ROOT, "snapshot.import", "An imported snapshot can replace the files of any volume."),
    ActionGroup(Risk.ROOT, "snapshot.restore", "It overwrites folders of the host that containers have mounted."),
    ActionGroup(
        Risk.ROOT, "undo.restore", "It can start any removed container, and replace existing objects with removed ones."
    ),
    ActionGroup(Risk.ROOT, "network.create", "It changes the host's interfaces and routes."),
    ActionGroup(
        Risk.ROOT, "plugin.create plugin.pull plugin.upgrade plugin.set plugin.enable", "A plugin can be privileged."
    ),
    ActionGroup(Risk.ROOT, "swarm.exec", "It runs commands in the tasks of all nodes, also in privileged ones."),
    ActionGroup(Risk.ROOT, "swarm.join", "The managers of that swarm can run any container here."),
    ActionGroup(
        Risk.ROOT,
        "swarm.init swarm.update swarm.tokens node.update",
        "With its own CA, the managers' token or a promotion, the client's host becomes a manager.",
    ),
    ActionGroup(
        Risk.SECRETS,
        "container.inspect exec.inspect service.inspect service.list task.inspect task.list plugin.settings",
        "They show environments, arguments and options.",
    ),
    ActionGroup(Risk.SECRETS, "container.top-options", "Options of `ps` show environments, also of other processes."),
    ActionGroup(
        Risk.SECRETS,
        "container.logs service.logs task.logs system.why",
        "The answer includes the output of containers.",
    ),
    ActionGroup(
        Risk.SECRETS,
        "container.copy-from container.export snapshot.export config.inspect config.list",
        "The answer includes the contents of files.",
    ),
    ActionGroup(
        Risk.SECRETS,
        "image.inspect image.history image.attestations image.save image.push plugin.push",
        "Images contain files, environments and build arguments.",
    ),
    ActionGroup(Risk.SECRETS, "volume.inspect volume.list system.df", "Options of volumes can contain passwords."),
    ActionGroup(
        Risk.SECRETS,
        "snapshot.create snapshot.diff backup.run backup.plan backup.check",
        "They read the bind-mounted folders of containers as root.",
    ),
    ActionGroup(Risk.SECRETS, "network.connect", "An alias diverts the connections of other containers."),
    ActionGroup(
        Risk.SECRETS,
        "container.set-egress",
        "It can allow a container to connect to the host and to the cloud's metadata service.",
    ),
    ActionGroup(Risk.SECRETS, "swarm.unlockkey debug.inspect", "The answer reveals a key, or the engine's internals."),
    ActionGroup(
        Risk.PLAIN,
        "container.list container.top container.changes container.stats container.wait container.checkpoints "
        "container.egress image.list network.list snapshot.list backup.list "
        "undo.list upgrade.list upgrade.inspect update.list update.inspect "
        "network.inspect node.list node.inspect secret.list secret.inspect cursor.inspect drift.list system.events "
        "upgrade.outcome supervisor.inspect system.health system.info system.ping system.version",
        "They show names, labels, command lines and states.",
    ),
    ActionGroup(
        Risk.PLAIN,
        "image.pull image.search distribution.inspect plugin.privileges system.login",
        "They make the engine contact any registry.",
    ),
    ActionGroup(
        Risk.PLAIN,
        "container.start container.stop container.restart container.kill container.pause container.unpause "
        "container.resize container.update exec.resize build.cancel config.create config.update "
        "secret.create secret.update volume.update cursor.update network.disconnect plugin.disable drift.repair "
        "exec.kill drift.check upgrade.lock upgrade.heartbeat upgrade.plan upgrade.built "
        "upgrade.continue upgrade.report backup.report backup.restore backup.finish backup.start timer.report "
        "supervisor.replace swarm.leave swarm.unlock",
        "They can change or interrupt the work of other clients.",
    ),
    DELETING,
)
RISKS = {action: group.risk for group in GROUPS for action in group.actions.split()}


def warnings_of(rules: Sequence[Rule]) -> Iterator[str]:
    """Yield a line for each rule and risk, with the actions of that risk which the rule allows."""
    for number, rule in enumerate(rules, 1):
        for risk in (Risk.ROOT, Risk.SECRETS):
            if actions := sorted(action for action in RISKS if RISKS[action] is risk and allows(rule, action)):
                yield f"authorization rule {rule.name or number} {risk.value}: it allows {', '.join(actions)}"
