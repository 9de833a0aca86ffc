"""The deployments of a Compose project or of a single container, and the rollback to one of them.

A stream's key is its scope: `project/NAME` or `container/NAME`. See docs/guides/rollback.md.

Theory of operation
===================

A *deployment* is a period in which one set of containers ran. The next one begins when a new container starts, when
containers were removed and the others keep running, or when a rollback succeeds. `compose down` begins none. Its
*verdict* is untried at first, failed while an essential service is in trouble that counts, and good once all of them
have run well. docs/guides/updates.md defines these terms, and `judge` in planning/rollback/verdicts.py applies them.

Two facts are recorded with a member, because they are gone later: whether it differs from the target (see below), and
how its hook has ended. A *bystander* is a service that is not essential and mounts no marked data.

The *data* of a deployment is the snapshot of its marked volumes and folders at its end. That is the moment at which the
next one begins, before the new containers can write. The current deployment has no data yet.

Numbers say when deployments ran. What is "before" for a rollback is a separate order, which works like a stack:

- An update opens a new *place*, named after its own number. Its *lineage* is that of the deployment that ends, followed
  by this place. A retry is an update like any other, even if it has the same version.
- A rollback copies the lineage of its target, and so does an undo that brings back an earlier deployment's containers.
  It takes over the target's place, because a place belongs to the newest deployment whose lineage ends with it. It is
  good if the target was, and otherwise untried.
- The *predecessors* are the deployments in the earlier places of the current lineage. The *target* is the last good
  predecessor, or else the last untried one. If there is neither, the rollback is refused. If containers were replaced
  but none has started, the current deployment counts as the last predecessor. `--to` can choose any deployment.

A rollback with data gives the volumes the target's data. One without data leaves them as they are, and records its
target as *left out*. If the current deployment has left one out, `--with-data` goes to that one and not to a
predecessor, so that the user can still decide for the data. Every rollback, with or without data, also inherits the
first deployment that its target had left out. An update has left out nothing.

A *role* is what a container shares with its replacement, such as `shop/web/1`. If only one role goes back, its target
is chosen among the predecessors with an older container in that role. Unless that results in exactly the target's
containers, the new deployment is a *mixture*: it is untried, and takes over the place of the deployment that ends.

A *remainder* is what is left of a failed deployment after a failed service was removed or renamed, if the target has
that service. It never becomes good, because a database that runs alone does not show that the update left it intact.

Invariants:

1. Numbers only grow, and only the current deployment changes. A good one stays good.
2. The data of a deployment is recorded once, by the event that ends it. A retry therefore cannot replace good data.
3. Without `--to`, a rollback never returns to an update that an earlier rollback has taken back.
4. No limit drops the current deployment, its target, or what these two have left out, while the project exists.
5. A rollback destroys no data: what it replaces becomes the data of the deployment that it ends.
6. During a rollback no other deployment begins and none is dropped. If it fails, it begins none itself, and the former
   containers and data come back. But an automatic one never gives up data that it has restored: if the target does not
   run, it still begins a deployment. That one is untried, and ranks as good when a target is chosen.
7. A bystander neither causes nor prevents the automatic rollback of an update.

In this history, each update writes a new letter to the volume. The last two columns say where `docker rollback` would
go next. tests/simulation/undo/test_theory.py runs the table.

    command               number  verdict  lineage  left out  volume  data at its end  target  target with data
    good update           1       good     1        -         A       A                -       -
    bad update            2       failed   1,2      -         B       B                1       1
    bad update            3       failed   1,2,3    -         C       C                1       1
    rollback              4       good     1        1         C       C                -       1
    rollback with data    5       good     1        -         A       -                -       -

planning/rollback/ has these rules. This module only records their results.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from typing import Any, ClassVar, assert_never

import msgspec
from msgspec.structs import replace

from engine.aggregates.decider import Cause, Command, Decider, Event
from engine.aggregates.snapshot import volume_of
from engine.aggregates.values.ids import ContainerID, ImageID, VolumeName
from engine.aggregates.values.labels import OnFailedUpdate
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.values.upgrade import Findings, Report, Sighting
from engine.aggregates.values.volume.folders import Data, parse_data
from engine.lib.errors import Reason, Rejected

ROLLBACK_ACTOR = "reactor:rollback"
AUTOMATIC_ACTOR = "reactor:failed-update"
RESPONSES_KEPT = 10
TAKEN_BACK_KEPT = 100
_NOBODY = Cause(actor="", correlation="")


class Activity(enum.Enum):
    """What a container last did in a deployment: it was to run, it had completed or failed, or it was left stopped.

    A container that the next update has stopped was to run. FAILED is only recorded when the deployment ends.
    """

    SERVICE = "service"
    JOB = "job"
    FAILED = "failed"
    STOPPED = "stopped"


class Verdict(enum.Enum):
    GOOD = "good"
    UNTRIED = "untried"
    FAILED = "failed"


class Version(msgspec.Struct, frozen=True, kw_only=True):
    """What Compose compares to decide whether it replaces the containers of a service.

    Attributes:
        service: The service's name in the Compose file.
        config_hash: Compose's digest of its settings, which include `image`; "" if it depends on a container's id.
        image: The name by which the settings refer to the image.
        mounted_image_ids: The images of its mounts of the type `image`, sorted.
        hook_images: The `Hook.images` of its `pre_start` hooks. Only a version that was taken back has them.
        digests: The ids of all these images by their digests in registries. Only such a version has them, too.
    """

    service: str
    config_hash: str
    image: str
    image_id: ImageID
    mounted_image_ids: tuple[ImageID, ...] = ()
    hook_images: Mapping[str, ImageID] = {}
    digests: Mapping[str, ImageID] = {}


class Hook(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The last `pre_start` hook of a member. Compose removes its container when it has succeeded. Times are in ns.

    Attributes:
        run: The number of the member's starts before the hook. After another start, a failure no longer counts.
        has_run: The program of this hook or of an earlier one was started.
        trouble: How it has failed, or "".
        images: The images of this hook and of the earlier ones, by name.
    """

    container_id: ContainerID = ContainerID("")
    run: int = 0
    started_at: int = 0
    ended_at: int = 0
    has_run: bool = False
    trouble: str = ""
    images: Mapping[str, ImageID] = {}


class Member(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A container of a deployment. After its removal, undo keeps its configuration and its files.

    Attributes:
        role: The name that it shares with its replacement: its place in a Compose project (`shop/web/1`), or else its
            container name.
        exits: The number of its exits before the deployment.
        images: The image that it runs, and those that it mounts.
        networks: The networks on which it ran. To change one, Compose disconnects the old containers.
        volumes: The creation time of each volume, in ns, which distinguishes it from a later volume with the same name.
        marked: The names of the volumes, and the paths of the folders, that get a snapshot at each update.
        is_pruned: A prune has removed it, which does not end the deployment.
        on_failure: Its label `ishmael.on-failed-update`.
        folders: The identity of each marked folder at its last start, by path.
        is_changed: Its service is new, or has had another image or other settings since the target.
        was_in_trouble: Its service was in trouble just before the deployment began.
        failure: Its trouble, as long as that makes the deployment failed.
        outage: Why it is an error whatever the verdict, until it has been well for long enough. It needs the label.
        down_since: Only in logs of version 0.5, if the deployment had long been running without it when it ended: the
            time of its last exit, in ns, or 0 if it had never run.
    """

    container_id: ContainerID
    name: str
    role: str
    created_at: int = 0
    activity: Activity = Activity.SERVICE
    exits: int = 0
    images: tuple[ImageID, ...] = ()
    networks: tuple[NetworkAttachment, ...] = ()
    volumes: Mapping[VolumeName, int] = {}
    marked: tuple[VolumeName, ...] = ()
    is_pruned: bool = False
    on_failure: OnFailedUpdate = OnFailedUpdate.NONE
    folders: Mapping[str, str] = {}
    is_changed: bool = True
    was_in_trouble: bool = False
    hook: Hook | None = None
    failure: str = ""
    outage: str = ""
    down_since: int | None = None

    @property
    def is_labelled(self) -> bool:
        return self.on_failure is not OnFailedUpdate.NONE

    @property
    def service(self) -> str:
        """Its role without the number of the replica: `shop/web`."""
        return self.role.rpartition("/")[0] or self.role


class Deployment(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A period in which a set of containers ran. Times are in ns.

    Attributes:
        lineage: The numbers of the updates that led to this version, oldest first. An update appends its own number,
            and a rollback copies the lineage of its target. For example, if deployment 3 is a rollback to deployment 1,
            both have `(1,)`, and the next update has `(1, 4)`.
        by: The request that has started its first container, or the reactor that has noticed it.
        is_update: It adds a container to the deployment before, and neither a rollback nor an undo has made it. Or
            it continues such an update without a service that is not essential.
        boot_id: The boot of the host in which it began.
        failure: Why the verdict is `FAILED`.
        failed_role: The role of the container that has failed.
        left_out: The numbers of the last and the first deployment whose data was not restored by the rollbacks to this
            version.
        snapshots: The snapshots of its data at its end, as `VOLUME@NAME`.
        missing: The marked folders that got no snapshot, because they were missing or could not have snapshots.
        rollback_error: What did not run after the automatic rollback that has begun it and has restored its data.
    """

    number: int
    lineage: tuple[int, ...]
    members: tuple[Member, ...]
    began_at: int
    ended_at: int = 0
    by: Cause = _NOBODY
    is_update: bool = False
    boot_id: str = ""
    verdict: Verdict = Verdict.UNTRIED
    failure: str = ""
    failed_role: str = ""
    left_out: tuple[int, ...] = ()
    snapshots: tuple[str, ...] = ()
    missing: tuple[str, ...] = ()
    rollback_error: str = ""

    @property
    def container_ids(self) -> set[ContainerID]:
        return {member.container_id for member in self.members}

    def consists_of(self, container_ids: Iterable[ContainerID]) -> bool:
        """Return whether these are exactly the deployment's containers, apart from pruned ones."""
        required = {member.container_id for member in self.members if not member.is_pruned}
        return required <= set(container_ids) <= self.container_ids

    @property
    def inherited_verdict(self) -> Verdict:
        """The initial verdict of a new deployment with the same containers: GOOD if this one is good, else UNTRIED."""
        return Verdict.GOOD if self.verdict is Verdict.GOOD else Verdict.UNTRIED

    @property
    def on_failure(self) -> OnFailedUpdate:
        values = (member.on_failure for member in self.members)
        return max(values, key=list(OnFailedUpdate).index, default=OnFailedUpdate.NONE)

    @property
    def services(self) -> set[str]:
        return {member.service for member in self.members}

    @property
    def changed(self) -> set[str]:
        """The services that are changed."""
        return {member.service for member in self.members if member.is_changed}

    @property
    def is_blocked(self) -> bool:
        """Whether it is an update whose snapshot has failed, and not one of its containers."""
        return self.verdict is Verdict.FAILED and not self.failed_role

    @property
    def open_rollback_error(self) -> str:
        """Its `rollback_error`, until its labelled services are well."""
        return "" if self.verdict is Verdict.GOOD else self.rollback_error

    @property
    def is_return(self) -> bool:
        """Whether a rollback or an undo has made it."""
        return self.lineage[-1] != self.number

    def member_like(self, other: Member) -> Member | None:
        """Return the member with the same role, or else another replica of that service."""
        replicas = [member for member in self.members if member.service == other.service]
        return max(replicas, key=lambda member: member.role == other.role, default=None)

    @property
    def marked(self) -> set[VolumeName]:
        return {name for member in self.members for name in member.marked}


class Rollback(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A rollback in progress.

    Attributes:
        to: The number of the target.
        wanted: The containers that the project is to have.
        former: The containers before the rollback, to which it returns if it fails.
        restore: The snapshots to restore, as `VOLUME@NAME`.
        new_volumes: The volumes that the rollback creates. They have no current data to save.
        keep_as: The name of the snapshots in which the current data is saved.
        detach: Do not wait until the containers are healthy.
        unwatched: The wanted containers whose failure does not fail the rollback. Jobs among them are left alone.
        held_back: The combinations of versions that `docker upgrade` is not to deploy again. Most have one version.
        taken_back: Only in logs of version 0.5: one such combination, with all essential services.
        warnings: What the rehearsal has found.
        by: The request. `docker undo` lists the objects that the rollback removes under this request's user.
    """

    to: int
    wanted: tuple[Member, ...] = ()
    former: tuple[Member, ...] = ()
    restore: tuple[str, ...] = ()
    new_volumes: tuple[VolumeName, ...] = ()
    keep_as: str = ""
    detach: bool = False
    unwatched: tuple[ContainerID, ...] = ()
    held_back: tuple[tuple[Version, ...], ...] = ()
    taken_back: tuple[Version, ...] = ()
    warnings: tuple[str, ...] = ()
    by: Cause = _NOBODY

    @property
    def restored_volumes(self) -> list[VolumeName]:
        return [volume_of(reference) for reference in self.restore]

    def outcome(self, name: str) -> str:
        """Return a sentence that says what runs after it has succeeded for this project, and which data went back."""
        return f"{name} runs deployment {self.to} again, and {', '.join(self.restored_volumes) or 'no data'} went back"

    @property
    def restored_data(self) -> list[Data]:
        return list(map(parse_data, self.restored_volumes))


class Response(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The engine's decision whether to roll back an update that has the label `ishmael.on-failed-update`.

    It is made once for each update, and is kept after the deployment is dropped.

    Attributes:
        number: The number of the update's deployment.
        at: When it was decided, in ns.
        failure: Why the deployment has failed; "" if a rollback was ruled out before any failure.
        refusal: Why the update is not rolled back, or "".
        outcome: After the rollback: what runs, and which data went back.
        notes: After the rollback: where the newer data is, and the warnings.
    """

    number: int
    at: int
    failure: str = ""
    refusal: str = ""
    outcome: str = ""
    notes: tuple[str, ...] = ()


class DeploymentCommand(Command, frozen=True, kw_only=True):
    scope: str

    @property
    def key(self) -> str:
        return self.scope


class BeginDeployment(DeploymentCommand, frozen=True, kw_only=True):
    deployment: Deployment
    snapshots: tuple[str, ...] = ()
    missing: tuple[str, ...] = ()


class ReportMembers(DeploymentCommand, frozen=True, kw_only=True):
    """Replace the list of the current deployment's members."""

    members: tuple[Member, ...]


class JudgeDeployment(DeploymentCommand, frozen=True, kw_only=True):
    """Record a verdict on a deployment.

    Does nothing if the deployment is good, or has this verdict because of the same role.
    """

    verdict: Verdict
    failure: str = ""
    role: str = ""


class DropDeployment(DeploymentCommand, frozen=True, kw_only=True):
    number: int
    reason: str


class RespondToUpdate(DeploymentCommand, frozen=True, kw_only=True):
    response: Response


class NoteUpgrade(DeploymentCommand, frozen=True, kw_only=True):
    """Replace what is remembered for the next runs of `docker upgrade`."""

    tags: Mapping[str, Sighting]
    images: tuple[ImageID, ...]


class ReportUpgrade(DeploymentCommand, frozen=True, kw_only=True):
    """Record the end of a run of `docker upgrade`, unless the last one has ended in the same way."""

    at: int
    failure: str
    findings: Findings = Findings()


class TellOutcome(DeploymentCommand, frozen=True, kw_only=True):
    report: Report


class RequestRollback(DeploymentCommand, frozen=True, kw_only=True):
    rollback: Rollback


class ReportDataRolledBack(DeploymentCommand, frozen=True, kw_only=True):
    pass


class AbortRollback(DeploymentCommand, frozen=True, kw_only=True):
    error: str


class ReportRolledBack(DeploymentCommand, frozen=True, kw_only=True):
    error: str = ""
    warnings: tuple[str, ...] = ()


class DeploymentBegan(Event, frozen=True, kw_only=True):
    """A deployment becomes the current one. The one before it ends, with `snapshots` as its data."""

    NAME: ClassVar[str] = "deployment.began"
    deployment: Deployment
    snapshots: tuple[str, ...] = ()
    missing: tuple[str, ...] = ()


class UpdateBlocked(Event, frozen=True, kw_only=True):
    """An update has failed before it could begin, because there is no snapshot. The current deployment does not end."""

    NAME: ClassVar[str] = "deployment.blocked"
    deployment: Deployment


class DeploymentMembersChanged(Event, frozen=True, kw_only=True):
    """The current deployment's members have changed, for example because `compose up` went on to replace more."""

    NAME: ClassVar[str] = "deployment.members_changed"
    changed: tuple[Member, ...] = ()
    removed: tuple[ContainerID, ...] = ()


class DeploymentJudged(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "deployment.judged"
    number: int
    verdict: Verdict
    failure: str = ""
    role: str = ""


class DeploymentDropped(Event, frozen=True, kw_only=True):
    """A deployment no longer keeps its snapshots and its removed containers."""

    NAME: ClassVar[str] = "deployment.dropped"
    number: int
    reason: str


class DeploymentsEnded(Event, frozen=True, kw_only=True):
    """The last deployment was dropped."""

    NAME: ClassVar[str] = "deployment.ended"


class UpdateRespondedTo(Event, frozen=True, kw_only=True):
    """The engine has decided whether to roll an update back. If it does, the same transaction requests that."""

    NAME: ClassVar[str] = "deployment.responded"
    response: Response


class UpgradeNoted(Event, frozen=True, kw_only=True):
    """`docker upgrade` has seen other digests in the registries, or has pulled or replaced images.

    Attributes:
        tags: The last sighting of each tag, by its name in the Compose file.
        images: The existing images that it has pulled or replaced so far.
    """

    NAME: ClassVar[str] = "deployment.upgrade_noted"
    tags: Mapping[str, Sighting] = {}
    images: tuple[ImageID, ...] = ()


class UpgradeEnded(Event, frozen=True, kw_only=True):
    """A run of `docker upgrade` has ended with another failure, or other findings, than the one before.

    Dry runs are compared with each other, and so are real runs.

    Attributes:
        at: When it has ended, in ns.
        failure: Why it has failed, or "".
    """

    NAME: ClassVar[str] = "deployment.upgrade_ended"
    at: int = 0
    failure: str = ""
    findings: Findings = Findings()


class OutcomeTold(Event, frozen=True, kw_only=True):
    """An update or a run of `docker upgrade` has an outcome, which this text tells a person."""

    NAME: ClassVar[str] = "deployment.outcome_told"
    report: Report


class UpdateChecked(Event, frozen=True, kw_only=True):
    """Only in logs of version 0.4, where `skipped` says why an updater was not to run. It is ignored."""

    NAME: ClassVar[str] = "deployment.update_checked"
    skipped: str = ""


class RollbackRequested(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "deployment.rollback_requested"
    rollback: Rollback


class DataRolledBack(Event, frozen=True, kw_only=True):
    """A rollback restores the data of its target. The same transaction swaps the snapshots into the volumes."""

    NAME: ClassVar[str] = "deployment.data_rolled_back"


class RollbackAborted(Event, frozen=True, kw_only=True):
    """The target cannot run, so the former containers and data are brought back."""

    NAME: ClassVar[str] = "deployment.rollback_aborted"
    error: str


class RolledBack(Event, frozen=True, kw_only=True):
    """The target runs. `warnings` are those of the request, and name the unwatched containers that do not run."""

    NAME: ClassVar[str] = "deployment.rolled_back"
    warnings: tuple[str, ...] = ()


class RollbackFailed(Event, frozen=True, kw_only=True):
    NAME: ClassVar[str] = "deployment.rollback_failed"
    error: str


class DeploymentRecorded(Event, frozen=True, kw_only=True):
    """Only in logs of version 0.2, whose deployments are ignored."""

    NAME: ClassVar[str] = "deployment.recorded"


class DeploymentSnapshotsSettled(Event, frozen=True, kw_only=True):
    """Only in logs of version 0.2, whose deployments are ignored."""

    NAME: ClassVar[str] = "deployment.snapshots_settled"


DeploymentEvent = (
    DeploymentBegan
    | UpdateBlocked
    | DeploymentMembersChanged
    | DeploymentJudged
    | DeploymentDropped
    | DeploymentsEnded
    | UpdateRespondedTo
    | UpgradeNoted
    | UpgradeEnded
    | OutcomeTold
    | UpdateChecked
    | RollbackRequested
    | DataRolledBack
    | RollbackAborted
    | RolledBack
    | RollbackFailed
)
DeploymentCommands = (
    BeginDeployment
    | ReportMembers
    | JudgeDeployment
    | DropDeployment
    | RespondToUpdate
    | NoteUpgrade
    | ReportUpgrade
    | TellOutcome
    | RequestRollback
    | ReportDataRolledBack
    | AbortRollback
    | ReportRolledBack
)


class HistoryStatus(enum.Enum):
    ABSENT = "absent"
    DEPLOYED = "deployed"
    ROLLING_BACK = "rolling back"
    COMPENSATING = "compensating"


S = HistoryStatus
TRANSITIONS: dict[tuple[HistoryStatus, type[Event]], tuple[HistoryStatus, str]] = {
    (S.ABSENT, DeploymentBegan): (S.DEPLOYED, "user or deployments reactor"),
    (S.DEPLOYED, DeploymentBegan): (S.DEPLOYED, "user or deployments reactor"),
    (S.DEPLOYED, UpdateBlocked): (S.DEPLOYED, "user or deployments reactor"),
    (S.DEPLOYED, DeploymentMembersChanged): (S.DEPLOYED, "user or deployments reactor"),
    (S.DEPLOYED, DeploymentJudged): (S.DEPLOYED, "deployments reactor"),
    (S.DEPLOYED, DeploymentDropped): (S.DEPLOYED, "user or deployments reactor"),
    (S.DEPLOYED, DeploymentsEnded): (S.ABSENT, "user or deployments reactor"),
    (S.DEPLOYED, UpdateRespondedTo): (S.DEPLOYED, "deployments reactor"),
    (S.DEPLOYED, UpgradeNoted): (S.DEPLOYED, "user"),
    (S.DEPLOYED, UpgradeEnded): (S.DEPLOYED, "user"),
    (S.ROLLING_BACK, UpgradeEnded): (S.ROLLING_BACK, "user"),
    (S.COMPENSATING, UpgradeEnded): (S.COMPENSATING, "user"),
    (S.DEPLOYED, OutcomeTold): (S.DEPLOYED, "deployments reactor"),
    (S.DEPLOYED, UpdateChecked): (S.DEPLOYED, "version 0.4"),
    (S.DEPLOYED, RollbackRequested): (S.ROLLING_BACK, "user or deployments reactor"),
    (S.ROLLING_BACK, DataRolledBack): (S.ROLLING_BACK, "rollback workflow"),
    (S.ROLLING_BACK, DeploymentBegan): (S.ROLLING_BACK, "rollback workflow"),
    (S.ROLLING_BACK, RolledBack): (S.DEPLOYED, "rollback workflow"),
    (S.ROLLING_BACK, RollbackAborted): (S.COMPENSATING, "rollback workflow"),
    (S.COMPENSATING, RollbackFailed): (S.DEPLOYED, "rollback workflow"),
    (S.ABSENT, DeploymentRecorded): (S.ABSENT, "version 0.2"),
    (S.ABSENT, DeploymentSnapshotsSettled): (S.ABSENT, "version 0.2"),
}


class HistoryState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The deployments of one scope.

    Attributes:
        deployments: The deployments, oldest first. Unless the status is ABSENT, the last one is the current one.
        blocked: The last update after the current deployment that could not begin. It has used up a deployment number.
        is_data_restored: The last rollback has exchanged the volumes.
        error: Why the last rollback failed, or "".
        responses: The last `RESPONSES_KEPT` decisions about automatic rollbacks, oldest first.
        taken_back: The last `TAKEN_BACK_KEPT` combinations of versions that rollbacks have held back.
        warnings: The warnings of the last rollback that has succeeded.
        upgrade_failure: Why the last `docker upgrade` that did not skip the project has failed, or "".
        last_upgrade: How the last `docker upgrade` has ended. Its time is that of the first run that ended so.
        last_dry_run: How the last `docker upgrade --dry-run` has ended. It does not count for the two fields above.
        noted: The tags and images that `docker upgrade` has noted.
        report: The last text for a person.
    """

    scope: str
    status: HistoryStatus = HistoryStatus.ABSENT
    deployments: tuple[Deployment, ...] = ()
    blocked: Deployment | None = None
    rollback: Rollback | None = None
    is_data_restored: bool = False
    error: str = ""
    responses: tuple[Response, ...] = ()
    taken_back: tuple[tuple[Version, ...], ...] = ()
    warnings: tuple[str, ...] = ()
    upgrade_failure: str = ""
    last_upgrade: UpgradeEnded = UpgradeEnded()
    last_dry_run: UpgradeEnded = UpgradeEnded()
    noted: UpgradeNoted = UpgradeNoted()
    report: Report = Report()

    @property
    def name(self) -> str:
        return self.scope.partition("/")[2]

    @property
    def current(self) -> Deployment:
        return self.deployments[-1]

    @property
    def attempted(self) -> HistoryState:
        """This history as if the blocked update, if there is one, had become the current deployment."""
        return replace(self, deployments=(*self.deployments, self.blocked), blocked=None) if self.blocked else self

    @property
    def next_number(self) -> int:
        return self.attempted.current.number + 1 if self.deployments else 1

    @property
    def awaits_response(self) -> bool:
        """Whether the current or blocked deployment is an update that the engine may still roll back by itself."""
        if self.status is not S.DEPLOYED or any(each.number == self.next_number - 1 for each in self.responses):
            return False
        current = self.attempted.current
        return (
            current.is_update and current.verdict is not Verdict.GOOD and current.on_failure is not OnFailedUpdate.NONE
        )

    @property
    def is_responding(self) -> bool:
        """Whether an automatic rollback is in progress."""
        return self.rollback is not None and self.rollback.by.actor == AUTOMATIC_ACTOR

    def numbered(self, number: int) -> Deployment | None:
        return next((deployment for deployment in self.deployments if deployment.number == number), None)


def initial(key: str) -> HistoryState:
    return HistoryState(scope=key)


def evolve(state: HistoryState, event: DeploymentEvent) -> HistoryState:
    if state.status is S.ABSENT and not isinstance(event, DeploymentBegan):
        return state  # Version 0.2 has written it.
    row = TRANSITIONS.get((state.status, type(event)))
    assert row is not None, f"no transition from {state.status.value} by {event.NAME}"
    state = replace(state, status=row[0])
    match event:
        case DeploymentBegan():
            if state.deployments:
                ended_at = event.deployment.began_at
                state = _with_current(state, ended_at=ended_at, snapshots=event.snapshots, missing=event.missing)
            return replace(state, deployments=(*state.deployments, event.deployment), blocked=None)
        case UpdateBlocked():
            return replace(state, blocked=event.deployment)
        case DeploymentMembersChanged():
            members = {member.container_id: member for member in (*state.current.members, *event.changed)}
            return _with_current(state, members=tuple(members[key] for key in members if key not in event.removed))
        case DeploymentJudged():
            return _with_current(state, verdict=event.verdict, failure=event.failure, failed_role=event.role)
        case DeploymentDropped():
            return replace(state, deployments=tuple(each for each in state.deployments if each.number != event.number))
        case DeploymentsEnded():
            return initial(state.scope)
        case UpdateRespondedTo():
            return replace(state, responses=(*state.responses, event.response)[-RESPONSES_KEPT:])
        case OutcomeTold():
            return replace(state, report=event.report)
        case UpdateChecked():
            return state
        case UpgradeNoted():
            return replace(state, noted=event)
        case UpgradeEnded():
            if event.findings.is_dry_run:
                return replace(state, last_dry_run=event)
            failure = state.upgrade_failure if event.findings.skipped else event.failure
            return replace(state, upgrade_failure=failure, last_upgrade=event)
        case RollbackRequested():
            return replace(state, rollback=event.rollback, is_data_restored=False, error="")
        case DataRolledBack():
            return replace(state, is_data_restored=True)
        case RollbackAborted():
            return replace(state, error=event.error)
        case RolledBack():
            rollback = state.rollback
            assert rollback is not None
            saved = [f"The newer data is in the snapshot @{rollback.keep_as}"] if state.is_data_restored else []
            state = _with_outcome(state, outcome=rollback.outcome(state.name), notes=(*saved, *event.warnings))
            combinations = (*state.taken_back, rollback.taken_back, *rollback.held_back)
            taken_back = tuple(filter(None, combinations))[-TAKEN_BACK_KEPT:]
            return replace(state, rollback=None, warnings=event.warnings, taken_back=taken_back)
        case RollbackFailed():
            state = _with_outcome(state, refusal=event.error)
            return replace(state, rollback=None, error=event.error)
        case _:
            assert_never(event)


def _with_current(state: HistoryState, **changes: Any) -> HistoryState:
    return replace(state, deployments=(*state.deployments[:-1], replace(state.current, **changes)))


def _with_outcome(state: HistoryState, **changes: Any) -> HistoryState:
    """Change the response that has requested the rollback in progress, if there is one."""
    if not state.is_responding:
        return state
    return replace(state, responses=(*state.responses[:-1], replace(state.responses[-1], **changes)))


def decide(state: HistoryState, command: DeploymentCommands) -> tuple[Event, ...]:
    match command:
        case BeginDeployment():
            if command.deployment.number != state.next_number or state.status is S.COMPENSATING:
                raise Rejected(Reason.CONFLICT, f"the deployments of {state.name} have changed: try again")
            if command.deployment.verdict is Verdict.FAILED:
                return (UpdateBlocked(deployment=command.deployment),)
            return (
                DeploymentBegan(deployment=command.deployment, snapshots=command.snapshots, missing=command.missing),
            )
        case ReportMembers():
            return _changes(state.current, command.members) if state.status is S.DEPLOYED else ()
        case JudgeDeployment(verdict=verdict):
            if state.status is not S.DEPLOYED or state.current.verdict is Verdict.GOOD:
                return ()
            judged = DeploymentJudged(
                number=state.current.number, verdict=verdict, failure=command.failure, role=command.role
            )
            return () if (verdict, command.role) == (state.current.verdict, state.current.failed_role) else (judged,)
        case DropDeployment():
            check_idle(state)
            if state.numbered(command.number) is None:
                return ()
            dropped = DeploymentDropped(number=command.number, reason=command.reason)
            return (dropped,) if len(state.deployments) > 1 else (dropped, DeploymentsEnded())
        case RespondToUpdate():
            if not state.awaits_response or command.response.number != state.attempted.current.number:
                raise Rejected(Reason.CONFLICT, f"the deployments of {state.name} have changed")
            return (UpdateRespondedTo(response=command.response),)
        case NoteUpgrade():
            noted = UpgradeNoted(tags=command.tags, images=command.images)
            return (noted,) if state.status is S.DEPLOYED and noted != state.noted else ()
        case ReportUpgrade():
            return _upgrade_ended(state, command)
        case TellOutcome():
            return (OutcomeTold(report=command.report),) if state.status is S.DEPLOYED else ()
        case RequestRollback():
            check_idle(state)
            if state.numbered(command.rollback.to) is None:
                raise Rejected(Reason.NOT_FOUND, f"{state.name} has no deployment {command.rollback.to}")
            return (RollbackRequested(rollback=command.rollback),)
        case ReportDataRolledBack():
            return (DataRolledBack(),) if state.status is S.ROLLING_BACK else ()
        case AbortRollback():
            return (RollbackAborted(error=command.error),) if state.status is S.ROLLING_BACK else ()
        case ReportRolledBack():
            if state.rollback is None:
                return ()
            has_succeeded = state.status is S.ROLLING_BACK
            return (RolledBack(warnings=command.warnings) if has_succeeded else RollbackFailed(error=command.error),)
        case _:
            assert_never(command)


def _upgrade_ended(state: HistoryState, command: ReportUpgrade) -> tuple[Event, ...]:
    if state.status is S.ABSENT:
        if command.findings.skipped:
            return ()
        raise Rejected(Reason.NOT_FOUND, f"the project {state.name} has no deployment")
    ended = UpgradeEnded(at=command.at, failure=command.failure, findings=command.findings)
    last = state.last_dry_run if command.findings.is_dry_run else state.last_upgrade
    return () if ended == replace(last, at=command.at) else (ended,)


def _changes(current: Deployment, members: tuple[Member, ...]) -> tuple[Event, ...]:
    known = {member.container_id: member for member in current.members}
    changed = tuple(member for member in members if known.get(member.container_id) != member)
    removed = tuple(sorted(known.keys() - {member.container_id for member in members}))
    return (DeploymentMembersChanged(changed=changed, removed=removed),) if changed or removed else ()


def check_idle(state: HistoryState) -> None:
    """Raise Rejected(CONFLICT) during a rollback."""
    if state.rollback is not None:
        raise Rejected(Reason.CONFLICT, f"a rollback of {state.name} is in progress")


DECIDER: Decider[HistoryState] = Decider(
    name="deployment",
    initial=initial,
    decide=decide,
    evolve=evolve,
    terminal=lambda state: state.status is S.ABSENT,
    commands=DeploymentCommands.__args__,
    events=(*DeploymentEvent.__args__, DeploymentRecorded, DeploymentSnapshotsSettled),
    endings=(DeploymentsEnded, DeploymentRecorded, DeploymentSnapshotsSettled),
)
