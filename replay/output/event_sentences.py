"""Describes events and actors as sentences.

An event without its own sentence is described by its stored name and its fields, so that every event appears.
"""

import signal
from collections.abc import Callable, Iterable

from engine.aggregates import backup, kept, plugin, snapshot, timer, upgrade, volume
from engine.aggregates.builder.build import BuildEgressCounted
from engine.aggregates.container import events as c
from engine.aggregates.container import exec as x
from engine.aggregates.decider import Event, Recorded
from engine.aggregates.image import content, image, manifest, transfer
from engine.aggregates.image import name as image_name
from engine.aggregates.network import grants, network, ports
from engine.aggregates.system import conditions, daemon, disk, drift, id_ranges, imports, log_format, names, segment
from engine.aggregates.system.refusal import RequestRefused
from engine.aggregates.values.actor import ActorKind, parse_actor
from engine.aggregates.values.container.recipe import Gap
from engine.aggregates.values.ids import short
from engine.aggregates.values.image.reference import familiar
from engine.aggregates.values.network.egress import summary
from engine.aggregates.values.network.endpoints import Endpoint, PublishedPort
from engine.aggregates.values.network.port_holds import HoldReason
from engine.aggregates.values.upgrade import Failure
from engine.lib import shell
from engine.lib.gocompat.duration import format_duration, human_duration
from engine.lib.gocompat.units import human_size
from engine.lib.printable import abridged
from engine.planning.upgrade.messages import described
from replay.log.reader import name_of
from replay.output.dependency_sentences import of_dependencies
from replay.output.people import on_behalf_of, process_of
from replay.output.refusal_sentences import attempt, reason
from replay.output.swarm_event_sentences import of_swarm
from replay.output.to_plain import clock_time, payload, plain

VALUE_LENGTH_MAX = 60
FREED = {
    disk.FreeingStep.KEPT_LAYERS: "layers kept for undo",
    disk.FreeingStep.BUILD_CACHE: "build cache",
    disk.FreeingStep.ROTATED_OUTPUT: "rotated output",
    disk.FreeingStep.UNUSED_IMAGES: "unused images",
    disk.FreeingStep.KEPT_FILES: "files kept for undo",
}


def actor(text: str) -> str:
    """Describe in full who caused an event, given the actor's text from the log.

    Examples are `uid 0 (root), logged in as carol, by /usr/bin/docker (pid 412)`, `the lifecycle reactor` and `TLS
    client carol`.
    """
    who = parse_actor(text)
    match who.kind:
        case ActorKind.PROCESS:
            name = f" ({who.user})" if who.user else ""
            login = f", logged in as {who.login}" if who.login else ""
            process = process_of(text)
            parts = (f"uid {who.uid}{name}{login}", on_behalf_of(who), process and f"by {process}")
            return ", ".join(filter(None, parts))
        case ActorKind.REACTOR:
            return f"the {who.name} reactor"
        case ActorKind.TLS:
            return f"TLS client {who.name}"
        case _:
            return text


def sentence(recorded: Recorded) -> str:
    """Describe what an event did to its object, as in `asked to start (run 2)`.

    The text is meant to be printed beside the object's name, the actor and the time.
    """
    event = recorded.event
    return of_dependencies(event) or _own_sentence(event) or _of_any(event)


def _own_sentence(event: Event) -> str:
    match event:
        # Removed objects
        case c.ContainerCreated() if event.earlier is not None and event.name.startswith(names.IMPORT_PREFIX):
            return "imported from Docker"
        case c.ContainerCreated() if event.earlier is not None and event.earlier.is_from_backup:
            return f"restored from a backup as {event.name!r}"
        case c.ContainerCreated() if event.earlier is not None:
            return f"restored as {event.name!r}"
        case c.ContainerExitRestored():
            return "counts as exited, because it has run before"
        case kept.ObjectKept() if event.lost:
            return f"the files of {event.removed} are not kept: {event.lost}"
        case kept.ObjectKept():
            return f"{event.removed} can be restored until {clock_time(event.until)}"
        case kept.KeptMeasured():
            return f"its files take {human_size(event.size)}"
        case kept.KeptDiscardRequested():
            return f"to be {'forgotten' if event.forget else 'deleted'}: {event.reason}"
        case kept.KeptRestoreRequested():
            return "asked to restore"
        case volume.VolumeRemoveRequested():
            return "asked to remove" + (", and to keep its files" if event.kept_id else "")
        case volume.VolumeRestoreRequested():
            return "asked to restore its files"
        # Containers
        case c.ContainerCreated():
            return f"created as {event.name!r} from {event.config.image or short(event.image_id)}"
        case c.ContainerVolumesFilled():
            return "its volumes are filled from its image"
        case c.ContainerFillFailed():
            return f"its volumes could not be filled: {event.error}"
        case c.ContainerStartRequested():
            return f"asked to start (run {event.run})"
        case c.ContainerStarted():
            start = f"started with pid {event.pid}" if event.pid else "started"
            return ", ".join((start, *map(_joined, event.endpoints), *_once(_published, event.ports)))
        case c.ContainerStartFailed():
            return f"failed to start with {event.exit_code}: {event.error}"
        case c.ContainerStopRequested():
            verb = "restart" if event.restart else "stop"
            wait = f", SIGKILL {clock_time(event.deadline)}" if event.deadline else ", without a deadline"
            why = ", because it is unhealthy" if event.unhealthy_restart else ""
            if event.timed_out:
                why = ", at its time limit"
            order = f", after {', '.join(event.after)}" if event.after else ""
            return f"asked to {verb} with {signal_name(event.signal)}{wait}{why}{order}"
        case c.ContainerKillRequested(used_bytes=used_bytes) if used_bytes:
            return f"sent SIGKILL, because its files take {human_size(used_bytes)}, more than its limit"
        case c.ContainerKillRequested(cgroups_max=cgroups_max) if cgroups_max:
            return f"sent SIGKILL, because it has more than {cgroups_max:,} cgroups"
        case c.ContainerKillRequested():
            return f"sent {signal_name(event.signal)}" + (", to remove it by force" if event.removes else "")
        case c.ContainerExited():
            how = ", which was not observed" if event.lost else ", out of memory" if event.oom_killed else ""
            return f"exited with {describe_exit_code(event.exit_code)}{how}"
        case c.ContainerKillOverdue():
            return f"still running after SIGKILL: {event.blocked}"
        case c.ContainerOutOfMemory():
            return "a process in it ran out of memory"
        case c.ContainerCheckpointed():
            return f"saved as checkpoint {event.checkpoint.name}"
        case c.ContainerUpdateRequested():
            return f"asked to update: {_settings(event)}"
        case c.ContainerUpdated():
            return f"updated: {_settings(event)}"
        case c.ContainerStopped():
            return "stopped, as asked" + (", to start again" if event.restart else "")
        case c.ContainerRestartScheduled():
            delay = human_duration(event.delay_ms * 1_000_000).lower()
            which = "retry" if event.retry else f"restart {event.restart_count}"
            return f"to be started again by its policy in {delay} ({which})"
        case c.ContainerHealthReported():
            return f"found {event.status.value} (probe exit {event.last.exit_code}, streak {event.failing_streak})"
        case c.ContainerNoted():
            attributes = ", ".join(f"{key} {value}" for key, value in event.attributes.items())
            return f"{event.action}{f' ({attributes})' if attributes else ''}, by a client"
        case c.ContainerRecipeAmended(has_consent=True):
            return "may be updated by `docker upgrade --all` from now on"
        case c.ContainerRecipeAmended(gap=None):
            return f"got files from a client: {abridged(sorted(event.files), 5)}"
        case c.ContainerRecipeAmended(gap=Gap.HOOK):
            return "got a hook from Compose"
        case c.ContainerRecipeAmended():
            return "got more files from a client than the engine remembers"
        case c.ContainerCopyRecorded():
            return "given files"
        case c.ContainerRenamed():
            return f"renamed from {event.old_name!r} to {event.name!r}"
        case c.ContainerUnlinked():
            return f"no longer linked as {event.alias!r}"
        case c.ContainerRemoveRequested():
            how = "by --rm" if event.auto else "by force" if event.force else ""
            return f"asked to be removed {how}".rstrip()
        case c.ContainerRemoved():
            return "removed"
        # Their networks
        case c.ContainerEgressCounted() | BuildEgressCounted():
            return summary(event.attempts)
        case c.ContainerConnectRequested():
            return f"asked to connect to network {event.attachment.name}"
        case c.ContainerDisconnectRequested():
            return f"asked to disconnect from network {short(event.network_id)}"
        case c.ContainerDisconnected():
            return f"disconnected from network {event.name or short(event.network_id)}"
        case c.ContainerPortsHeld():
            return describe_hold(event)
        case c.ContainerBindMountsFound():
            return f"its binds are on the mounts {', '.join(sorted(set(event.mount_points.values())))}"
        case c.ContainerBindRecreated():
            return f"the folder {event.source} was missing, so an empty one was created"
        case c.ContainerDnsUpdated(is_fallback=True):
            servers = ", ".join(event.nameservers)
            return f"the host's DNS settings changed, but it can use none of those name servers; it keeps {servers}"
        case c.ContainerDnsUpdated():
            outcome = "its own /etc/resolv.conf was left alone" if event.has_own_file else "it follows them"
            return f"the host's DNS settings changed (name servers {', '.join(event.nameservers)}); {outcome}"
        case c.ContainerConnected():
            return f"connected to network {event.attachment.network_id[:12]}"
        # Plugins for networks and addresses
        case network.PoolsAssigned():
            return f"subnet {', '.join(pool.subnet for pool in event.pools)} given by its plugin"
        case network.EndpointAssigned():
            return f"plugins joined container {short(event.endpoint.container_id)} with {_joined(event.endpoint)}"
        case grants.GrantRequested(grant=grant):
            return f"plugin {grant.plugin} asked for {grant.kind.value} {grant.address or grant.subnet}".strip()
        case grants.GrantWithdrawn(grant=grant):
            return f"address {grant.address} is due for release"
        case grants.AnswerLost(grant=grant):
            return f"plugin {grant.plugin} may have leaked one {grant.kind.value}: its answer was lost"
        case grants.GrantRecorded(grant=grant) | grants.GrantReleased(grant=grant):
            what = f"{grant.kind.value} {grant.address or grant.subnet or short(grant.owner)}".strip()
            if isinstance(event, grants.GrantRecorded):
                return f"{what} kept by plugin {grant.plugin}"
            return f"{what} written off: {event.error}" if event.error else f"{what} released by plugin {grant.plugin}"
        # Execs, images, names, networks, transfers and volumes
        case x.ExecCreated():
            return f"made for {event.entrypoint!r} in container {short(event.container_id)}"
        case x.ExecStarted():
            return f"started with pid {event.pid}"
        case x.ExecKillRequested():
            return "asked to be killed, with its descendants"
        case x.ExecExited():
            return f"ended with {describe_exit_code(event.exit_code)}" + (f": {event.error}" if event.error else "")
        case image.ImageAdded():
            return f"added{f' by {event.origin}' if event.origin else ''}, layers: {len(event.layers)}"
        case image.ImageBuilt():
            return f"made by the build {event.build}"
        case image.ImageFetchedForBuild():
            return f"fetched by a build as {familiar(event.base.reference)}"
        case image.SignatureVerified(signature=signature):
            return f"signature by {signature.signer} verified for {signature.repository}"
        case image.ImageTagged():
            return f"tagged {familiar(event.reference)}"
        case image.ImageReplaced():
            return "replaced by a later build, and left to the build cache"
        case image.ImageLoadedAgain():
            return "loaded again, and so taken out of the build cache"
        case image.ImageUntagged():
            return f"untagged {familiar(event.reference)}"
        case image_name.ImageNameSet(target=target):
            return f"refers to {short(target.digest)}"
        case manifest.ManifestRecorded():
            return f"recorded, layers: {len(event.manifest.layers)}"
        case manifest.IndexRecorded():
            return f"recorded as an index, entries: {len(event.index.entries)}"
        case image.ImageRemoved():
            return f"removed, and with it {len(event.layers)} layers and {len(event.blobs)} blobs"
        case content.ContentDiscarded():
            return f"{len(event.blobs)} blobs and {len(event.layers)} layers discarded; {event.why}"
        case names.NameReserved():
            return f"given to {short(event.owner)}"
        case names.NameReleased():
            return "released"
        case network.NetworkCreateRequested():
            subnets = ", ".join(pool.subnet for pool in event.settings.pools)
            return f"asked for, driver {event.settings.driver}{', subnet ' if subnets else ''}{subnets}"
        case network.EndpointAllocated():
            return f"address {_address(event.endpoint)} given to container {short(event.endpoint.container_id)}"
        case network.EndpointReleased():
            return f"address of container {short(event.container_id)} released"
        case ports.PortsReserved():
            return f"reserved for container {short(event.container_id)}: {', '.join(_once(_port, event.ports))}"
        case ports.PortsReleased():
            return f"ports of container {short(event.container_id)} released"
        case segment.SegmentRecorded():
            return _of_segment(event)
        case transfer.TransferBegun():
            return f"{event.kind} begun{f' of {event.reference}' if event.reference else ''}"
        case transfer.TransferFailed():
            return f"failed: {event.error}"
        case transfer.ContentLeased():
            return f"leased {len(event.blobs)} blobs and {len(event.layers)} layers"
        case transfer.TransferInterrupted():
            return f"interrupted: {event.error}; what it has leased is kept until {clock_time(event.kept_until)}"
        case transfer.LeaseReleased():
            return f"lease released: {event.reason}"
        case volume.VolumeCreated():
            return "made" + (", without a name of its own" if event.anonymous else "")
        case volume.VolumePrepared():
            return "its folder is on the disk"
        case volume.VolumeReferenced():
            return f"used by container {short(event.container_id)}"
        case volume.VolumeReleased():
            return f"no longer used by container {short(event.container_id)}"
        # Ranges of user ids
        case id_ranges.IdRangeLeased():
            return f"the ids from {event.first_id} leased to container {short(event.container_id)}"
        case id_ranges.IdRangeReleased():
            return f"the ids of container {short(event.container_id)} released"
        # Snapshots
        case snapshot.SnapshotRequested():
            return f"is being copied from {event.spec.source or 'an archive'}"
        case snapshot.SnapshotSourceHeld():
            return f"in its last step, for which {len(event.paused)} containers are paused"
        case snapshot.SnapshotSourceReleased():
            return "lets containers write again"
        case snapshot.SnapshotSwapRequested():
            return "copied, and about to take the place of the volume's files"
        case snapshot.SnapshotSwapped():
            return "exchanged its files with the volume"
        case snapshot.SnapshotSwapFailed():
            return f"could not restore its volume or folder: {event.error}"
        case snapshot.SnapshotSwapAbandoned():
            return "no longer keeps containers from starting on its volume or folder"
        # Backups
        case timer.TimerRunReported():
            return " ".join(event.lines) or f"has {len(event.notices)} notices left"
        case timer.UpgradeRecorded():
            return f"recorded that a person has upgraded {event.project}"
        case backup.BackupsWatched():
            return f"a backup is due every {format_duration(event.every_ns)}"
        case backup.BackupSucceeded():
            return f"the backup {event.backup_id} {'lacks data' if event.undecided else 'is stored'}"
        case backup.GroupAccepted():
            return "its present data was accepted, so its backups no longer warn about missing earlier data"
        case backup.BackupFolderMissing():
            return f"{event.path} is missing, and is created empty in place of a folder of the last backup"
        case backup.BackupFailed():
            return f"the backup has failed: {event.failure}"
        case backup.RestoreProgressed():
            return "is being restored from a backup"
        case backup.RestoreEnded():
            return "was restored from a backup"
        case backup.BackupsReset():
            return "the engine no longer expects backups of it"
        # Upgrades
        case upgrade.UpgradeBegan(upgrade=new):
            return f"upgrade {new.number} began: {described(new.changes)}"
        case upgrade.UpgradeSnapshotTaken():
            return "the services are stopped, and the data is saved"
        case upgrade.UpgradeApplied():
            return "the new version is started, and the check begins"
        case upgrade.UpgradeKept():
            return "the upgrade has failed, and is not rolled back" if event.has_failed else "the upgrade is kept"
        case upgrade.RollbackRequested(rollback=upgrade.Rollback(failure=Failure(cause=cause))):
            return f"the upgrade has failed, and is being rolled back: {cause}"
        case upgrade.RollbackRequested(rollback=rollback):
            return "asked to roll back" + (f" to before upgrade {rollback.number}" if rollback.number else "")
        case upgrade.DataRolledBack():
            return "the data is rolled back"
        case upgrade.RolledBack():
            return "rolled back"
        case upgrade.RollbackAborted():
            return f"the rollback is being undone: {event.error}"
        case upgrade.RollbackFailed():
            return "the rollback has failed"
        case upgrade.OutcomeReported(outcome=outcome):
            return f"ended with exit code {outcome.exit_code:d}: {''.join(outcome.lines[:1]).removesuffix('.')}"
        case upgrade.BreakageChanged(breakage=breakage):
            return f"is broken: {breakage.cause}" if breakage else "is no longer broken"
        case upgrade.ImagesNoted():
            return f"docker upgrade noted its tags ({len(event.tags)}) and images ({len(event.images)})"
        case upgrade.VersionsHeld():
            return f"docker upgrade goes on skipping the images that were rolled back ({len(event.versions)})"
        case upgrade.UpgradeDropped():
            return f"upgrade {event.number} can no longer be rolled back: {event.reason}"
        case upgrade.ProjectForgotten():
            return "the records of its upgrades are deleted"
        # The engine and its host
        case daemon.DaemonStarted():
            upgraded = f", upgraded from {event.upgraded_from}" if event.upgraded_from else ""
            crashed = " after a crash" if event.crashed and not event.rebooted else ""
            down = "; the host had gone down" if event.crashed and event.rebooted else ""
            booted = "; the host had booted" if event.rebooted and not event.crashed else ""
            return f"version {event.version} started{crashed}{upgraded}{down}{booted}"
        case RequestRefused(refusal=refusal):
            return f"{attempt(refusal)}: {reason(refusal)}"
        case plugin.PluginInstalled(name=name, release=release):
            return f"{name} installed from {release.reference or 'an archive'}"
        case plugin.PluginEvent(name=name):
            return f"{name} {event.NAME.partition('.')[2]}"
        case daemon.DaemonStopped():
            return "stopped"
        case daemon.DaemonRecovered():
            return f"recovered: containers still running: {event.adopted}, lost: {event.lost}"
        case log_format.LogMigrated():
            return f"has version {event.version} of its format"
        case daemon.DiskFilled():
            return "found its disk nearly full"
        case imports.ImportProgressed() if event.imported:
            return f"has imported {', '.join(event.imported)}"
        case imports.ImportProgressed() if not event.unfinished:
            return "has ended"
        case imports.ImportProgressed() if event.released:
            return f"is done with {', '.join(event.released)}"
        case imports.ImportProgressed():
            return shell.message(
                t"`ishmaeld {event.unfinished}` is in progress, and has reserved {len(event.reserved)} more names"
            )
        case disk.OutputDiscardRequested():
            return f"is deleting rotated output of {', '.join(map(short, event.containers))}"
        case disk.PlacementChanged():
            return f"expects {event.path} in the data root to be {event.placement or 'neither a mount nor a link'}"
        case disk.SpaceFreed():
            shortage = f"{human_size(event.free_bytes)} were free, and keep-free is {human_size(event.keep_free_bytes)}"
            return f"freed {human_size(event.freed_bytes)} of {FREED[event.step]}: {shortage}"
        case daemon.SupervisorLost():
            return "lost the supervisor process of all containers"
        case daemon.SupervisorReplacementRequested():
            return "is stopping all containers to replace their supervisor"
        case daemon.SupervisorReplacementEnded() if event.survivors:
            return f"keeps the old supervisor, because {', '.join(event.survivors)} could not be stopped"
        case daemon.SupervisorReplacementEnded():
            return "has ended the old supervisor"
        case conditions.ConditionRaised():
            return f"has a problem: {event.condition.cause}"
        case conditions.ConditionCleared():
            return f"resolved: {event.condition.cause}"
        case drift.DriftFound():
            return "differs from the log: " + "; ".join(difference.sentence for difference in event.differences)
        case drift.DriftRepaired():
            return f"repaired: {event.difference.sentence}"
        case drift.DriftLeft():
            return f"not repaired: {event.difference.sentence} ({event.error.partition(chr(10))[0]})"
        case drift.DriftEnded():
            return "resolved: " + "; ".join(difference.sentence for difference in event.differences)
        case _:
            return of_swarm(event)


def _of_segment(event: segment.SegmentRecorded) -> str:
    match event.change:
        case segment.SegmentChange.SEALED:
            return f"sealed, up to @{event.last}"
        case segment.SegmentChange.THINNED:
            return f"{event.removed} events up to @{event.last} removed by retention"
        case segment.SegmentChange.RESTATED:
            return f"state snapshot at @{event.last} rewritten"
        case segment.SegmentChange.FOUND:
            return f"found sealed, up to @{event.last}, with {event.removed} events missing"


def _of_any(event: Event) -> str:
    verb = name_of(event).partition(".")[2]
    fields = ", ".join(f"{key} {_brief(value)}" for key, value in payload(event).items() if key != "at")
    return verb.replace("_", " ") + (f": {fields}" if fields else "")


def _settings(event: c.ContainerUpdated | c.ContainerUpdateRequested) -> str:
    """Return the values that are set after an update: `Memory 67108864, restart always`."""
    settings = [f"{name} {value}" for name, value in (plain(event.resources) or {}).items() if value]
    settings += [f"egress={event.egress}"] if event.egress else []
    policy = event.restart_policy
    return ", ".join(settings + ([f"restart {policy.name}"] if policy and policy.name else []))


def _brief(value: object) -> str:
    text = str(value)
    return text if len(text) <= VALUE_LENGTH_MAX else f"{text[: VALUE_LENGTH_MAX - 1]}…"


def describe_hold(event: c.ContainerPortsHeld) -> str:
    """Say that the engine kept a container's published ports open, so that new connections waited.

    An example is `port 8080 was held for up to 30 seconds after its stop, as its label asks`.
    """
    numbers = sorted({port.host_port for port in event.ports})
    subject = f"port {numbers[0]} was" if len(numbers) == 1 else f"ports {_brief(', '.join(map(str, numbers)))} were"
    when = {
        HoldReason.STOPPING: "while it was being stopped",
        HoldReason.STOPPED: "after its stop",
        HoldReason.RESTARTING: "for its restart",
    }[event.reason]
    source = "its label" if event.by_label else "daemon.json"
    return f"{subject} held for up to {round((event.until - event.at) / 1e9)} seconds {when}, as {source} asks"


def signal_name(number: int) -> str:
    """Return `SIGTERM` for 15; the number itself if it has no name."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def signal_in(code: int) -> int:
    """Return the signal that an exit code stands for by the shell's convention, such as 9 for 137 (128 + 9).

    The result is 0 if the code does not stand for a signal that can end a process.
    """
    number = code - 128
    is_harmless = signal.SIGCHLD <= number <= signal.SIGURG or number == signal.SIGWINCH
    return number if 0 < number < signal.NSIG and not is_harmless else 0


def describe_exit_code(code: int) -> str:
    """Format an exit code with its usual meaning, if it has one: `0`, `137, SIGKILL` or `127, command not found`."""
    meanings = {126: "not executable", 127: "command not found"}
    number = signal_in(code)
    meaning = meanings.get(code) or (signal_name(number) if number else "")
    return f"{code}, {meaning}" if meaning else str(code)


def _joined(endpoint: Endpoint) -> str:
    return f"address {_address(endpoint)}"


def _address(endpoint: Endpoint) -> str:
    return " ".join(filter(None, (endpoint.ipv4_address, endpoint.ipv6_address))) or "(none)"


def _once(describe: Callable[[PublishedPort], str], ports: Iterable[PublishedPort]) -> Iterable[str]:
    # A port of the host with both address families is described once.
    return dict.fromkeys(map(describe, ports))


def _published(port: PublishedPort) -> str:
    return f"port {_port(port)}"


def _port(port: PublishedPort) -> str:
    return f"{port.host_port} to {port.container_port}/{port.protocol}"
