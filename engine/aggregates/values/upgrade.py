"""The values that the log records about upgrades of a Compose project (docs/reference/upgrades.md)."""

import enum
from collections.abc import Mapping

import msgspec

from engine.aggregates.values.ids import ContainerID, ImageID, VolumeName
from engine.aggregates.values.network.endpoints import NetworkAttachment


class ExitCode(enum.IntEnum):
    """How a run of `docker upgrade` has ended. If several codes apply, the highest counts."""

    SUCCESS = 0
    INCOMPLETE = 1
    ROLLED_BACK = 3
    BROKEN = 4


class Baseline(enum.Enum):
    """How well a container worked before an upgrade.

    The check after the upgrade compares its service with this. SUCCEEDED means that the container had exited on its own
    with code 0, and FAILED that it was down after a failure. CRASHING means that it had recently been restarted by its
    restart policy, or was about to be.
    """

    WORKING = "working"
    UNHEALTHY = "unhealthy"
    SUCCEEDED = "succeeded"
    CRASHING = "crashing"
    FAILED = "failed"
    STOPPED = "stopped"


class Member(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A record of one container of a Compose project at one moment, such as just before an upgrade.

    The record does not hold the container's configuration or files. When the container is removed, the engine keeps
    those for `docker undo`.

    Attributes:
        role: The container's project, service and replica number, such as `shop/web/1`. For a container that runs a
            Compose hook, it is the container's name.
        config_hash: Compose's hash of its settings.
        images: The image that it runs, and those that it mounts.
        networks: The networks on which the container ran. They are recorded because Compose disconnects the old
            containers from a network that it has to change.
        volumes: The creation time of each volume, in ns, which distinguishes it from a later volume with the same name.
        ports: The exposed or published TCP ports on which its processes listened.
        published_ports: The ports among these that were published.
    """

    container_id: ContainerID
    name: str
    role: str
    config_hash: str = ""
    images: tuple[ImageID, ...] = ()
    networks: tuple[NetworkAttachment, ...] = ()
    volumes: Mapping[VolumeName, int] = {}
    baseline: Baseline = Baseline.STOPPED
    ports: tuple[int, ...] = ()
    published_ports: tuple[int, ...] = ()

    @property
    def service(self) -> str:
        """The name of the container's service in the Compose file; "" for a container that runs a Compose hook."""
        return self.role.partition("/")[2].rpartition("/")[0]

    @property
    def was_up(self) -> bool:
        """Whether the container was running when this record was made, or was being restarted by its restart policy."""
        return self.baseline in (Baseline.WORKING, Baseline.UNHEALTHY, Baseline.CRASHING)


class Version(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The settings and the images that an upgrade gives to a service.

    Attributes:
        service: The service's name in the Compose file.
        settings: A hash of the service's settings, its number of replicas, the settings of its networks and the sources
            of its mounts. It is "" if the image alone was new. After a rollback, that is held back with any settings.
        images: Maps each image name in the Compose file to an image id. This includes the service's own image, and the
            images of its mounts and hooks.
        digests: Maps registry digests to those image ids. A digest still identifies an image after its local removal.
    """

    service: str
    settings: str
    images: Mapping[str, str]
    digests: Mapping[str, ImageID] = {}

    def is_same(self, other: Version) -> bool:
        if not (self.settings and other.settings):
            return self.service == other.service and not set(self.images.values()).isdisjoint(other.images.values())
        return (self.service, self.settings, self.images) == (other.service, other.settings, other.images)


class TagMove(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The two images of a tag: the one that a project ran under it, and the one that an upgrade deploys.

    Attributes:
        tag: The tag's canonical name, such as `docker.io/library/redis:7`.
        is_pulled: The new image is what the tag's registry has, so a later run finds it there.
    """

    tag: str
    old: ImageID
    new: ImageID
    is_pulled: bool = False


class Sighting(msgspec.Struct, frozen=True, kw_only=True):
    """The digest to which an image tag pointed in its registry, when the engine last checked for updates.

    Attributes:
        since: When the tag was first seen with this digest, in ns.
        waiting_since: When the tag first pointed to a digest that the project does not run, in ns. Unlike `since`, it
            is not reset if the tag moves on to yet another such digest.
    """

    digest: str
    since: int
    waiting_since: int


class NewerTags(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The later versions that a registry has of an image with a pinned tag, such as `1.2.3`.

    Attributes:
        service: A service that has the image.
        listed_at: When the engine last asked for the repository's tags, in ns.
        tags: The highest tag with the same first number, and the highest of all, as far as they exist.
        is_unread: The registry has refused the list, or has not sent all of it in time.
        read_until: The last tag that it has sent then, after which the next run goes on; or "".
    """

    service: str
    listed_at: int
    tags: tuple[str, ...] = ()
    is_unread: bool = False
    read_until: str = ""


class Omission(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A shortcoming that a run of `docker upgrade` reports.

    Examples are a skipped update, a reason to refuse all updates, and a container that was killed before a snapshot.

    Attributes:
        key: Identifies the reason across runs, such as `held web`, so that users are notified of it only once.
        text: What is wrong, as a sentence without its full stop.
        advice: What the user can do, as full sentences, or "".
        is_warning: The omission is a reason to raise a warning: a `Condition` of the kind `upgrade`.
    """

    key: str
    text: str
    advice: str = ""
    exit_code: ExitCode = ExitCode.SUCCESS
    is_warning: bool = True


class Outcome(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How a run of `docker upgrade` or a rollback has ended, in words for a person.

    Attributes:
        lines: The message. The first line has the result, and fits a phone's notification.
        details: Further sentences, which only the terminal and `docker why` show.
        warning: The `cause` of the warning to raise, which is a `Condition` of the kind `upgrade`; "" for no warning.
        reasons: The key of each `Omission` that the run reports, and `held` after a rollback. They prevent repeated
            notifications: a later run that changes nothing sends one only if it has a warning with a new key. For a dry
            run, this field holds the new digests instead.
        failing_reasons: The keys of those omissions whose own exit code is not 0.
        summary: The news of a run of `docker upgrade --all` that has not failed, for the one message of its night.
        is_news: The message is to be sent to webhooks.
        is_urgent: The message says that something must be done.
        container_id: The container that has failed first, or "".
    """

    exit_code: ExitCode = ExitCode.SUCCESS
    lines: tuple[str, ...] = ()
    details: tuple[str, ...] = ()
    warning: str = ""
    reasons: tuple[str, ...] = ()
    failing_reasons: tuple[str, ...] = ()
    summary: str = ""
    is_news: bool = False
    is_urgent: bool = False
    is_dry_run: bool = False
    container_id: str = ""


class Failure(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What does not work after an upgrade or a rollback, and why.

    A failure that remains when they have ended is the project's *breakage*, which the engine reports as an error: a
    `Condition` of the kind `upgrade`. Only a breakage has `remedy`, `members` and `number`.

    Attributes:
        cause: A sentence without its full stop, such as "web has exited with code 1".
        services: The services that have failed although their dependencies work, beginning with the first one.
        container_ids: All containers that have failed, beginning with that service's, if it has one. A breakage ends
            when a client has removed or replaced them all, or if none is listed, when the project has no containers.
        is_interruption: The upgrade was cut short by a client, the engine or the host, so the new version may be fine.
            An abort with `docker rollback` does not count.
        is_timeout: The first service was still starting, or unhealthy, when its time was up.
        remedy: What to do, as full sentences.
        members: Records of the containers that the upgrade checks, as they were before the failure. A breakage also
            ends when their services work again.
        number: The number of the first upgrade that failed and was not rolled back; 0 if the breakage refers to no such
            upgrade, as when the old version has failed.
    """

    cause: str
    services: tuple[str, ...] = ()
    container_ids: tuple[ContainerID, ...] = ()
    is_interruption: bool = False
    is_timeout: bool = False
    remedy: str = ""
    members: tuple[Member, ...] = ()
    number: int = 0
