"""`docker ps --filter`: selects containers.

Unknown keys are refused. A name is a regular expression; health and status must match exactly. Source: moby
daemon/list.go.
"""

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.secrets import may_be_secret
from engine.aggregates.values.swarm.cluster import TASK_LABEL
from engine.api.serializers.containers import ports_rows
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp
from engine.operations.filters import Filters
from engine.planning.container.status import health_of, status_of
from engine.projections.images import Images
from engine.projections.views import Views

ACCEPTED = frozenset(
    [
        "ancestor",
        "annotation",
        "before",
        "exited",
        "expose",
        "health",
        "id",
        "is-task",
        "isolation",
        "label",
        "name",
        "network",
        "publish",
        "since",
        "status",
        "volume",
    ]
)
STATUSES = ("created", "running", "paused", "restarting", "removing", "exited", "dead")
PORT_MAX = 65535
_PORT = regexp.compile(r"[0-9]{1,5}")
HEALTHS = ("none", "starting", "healthy", "unhealthy")


class ContainerFilter:
    """A filter over the current projections. Raises Rejected(INVALID) for unknown keys and values.

    Attributes:
        reads_secrets: Whether it names a label whose value is encrypted, so that `accepts` needs decrypted states.
    """

    def __init__(self, filters: Filters, views: Views) -> None:
        self._filters = filters.validate(ACCEPTED)
        self._views = views
        for key, noun, allowed in (("status", "state", STATUSES), ("health", "health", HEALTHS)):
            for value in filters.get(key):
                if value not in allowed:
                    message = f"invalid value for {noun} ({value}): must be one of {', '.join(allowed)}"
                    raise Rejected(Reason.INVALID, f"invalid filter '{key}={value}': {message}")
        self.reads_secrets = any(may_be_secret(label.partition("=")[0]) for label in filters.get("label"))
        self._is_task = filters.boolean("is-task", default=False)
        self._published = self._port_bitmaps("publish")
        self._exposed = self._port_bitmaps("expose")
        self._exited = tuple(self._parse_exit_code(value) for value in filters.get("exited"))
        self._before = self._creation_time("before")
        self._since = self._creation_time("since")
        self._ancestors = self._descendant_images()

    @property
    def includes_stopped(self) -> bool:
        """Whether the filter includes stopped containers without `--all`: `status` does, `exited` does not."""
        return "status" in self._filters

    @property
    def empty(self) -> bool:
        """Whether it accepts all containers."""
        return not self._filters.values

    def accepts(self, state: ContainerState) -> bool:
        if self.empty:
            return True
        filters = self._filters
        ids = self._filters.get("id")
        return (
            # An empty id, as from an unset variable, selects nothing: its result is often passed to `docker rm`.
            (not ids or any(value and state.container_id.startswith(value) for value in ids))
            and ("is-task" not in filters or self._is_task == (TASK_LABEL in (state.config.labels or {})))
            and filters.labels("label", state.config.labels)
            and filters.labels("annotation", state.host.annotations)
            and self._matches_name(state)
            and filters.exact("status", status_of(state))
            and filters.exact("health", health_of(state).value)
            and filters.exact("isolation", state.host.isolation or "default")
            and (not self._exited or (self._has_exited(state) and state.exit_code in self._exited))
            and (self._before is None or state.created_at < self._before)
            and (self._since is None or state.created_at > self._since)
            and (self._ancestors is None or state.image_id in self._ancestors)
            and self._on_network(state)
            and self._has_volume(state)
            and self._has_ports(state)
        )

    @staticmethod
    def _has_exited(state: ContainerState) -> bool:
        return not state.alive and state.has_been_started and status_of(state) != "restarting"

    def _matches_name(self, state: ContainerState) -> bool:
        names = (state.name, *self._views.containers.link_names(state.container_id))
        return any(self._filters.match_name(f"/{name}") or self._filters.match_name(name) for name in names)

    def _has_volume(self, state: ContainerState) -> bool:
        volumes = self._filters.get("volume")
        return "volume" not in self._filters or any(
            value in (point.name, point.source, point.destination) for value in volumes for point in state.mounts
        )

    def _has_ports(self, state: ContainerState) -> bool:
        """Return whether the container is running with one of the ports in the filters `publish` and `expose`."""
        if not self._published and not self._exposed:
            return True
        return any(
            self._published.get(row["Type"], 0) >> row.get("PublicPort", 0) & 1
            or self._exposed.get(row["Type"], 0) >> row["PrivatePort"] & 1
            for row in ports_rows(state)
        )

    def _port_bitmaps(self, key: str) -> dict[str, int]:
        """Return the filter's ports of each protocol as the bits of a number, which has 8 kB at most."""
        bitmaps: dict[str, int] = {}
        for value in self._filters.get(key):
            protocol, first, last = _port_range(key, value)
            bitmaps[protocol] = bitmaps.get(protocol, 0) | (2 << last) - (1 << first)
        return bitmaps

    def _parse_exit_code(self, value: str) -> int:
        if not regexp.fullmatch(r"[+-]?[0-9]{1,18}", value):
            message = f'strconv.Atoi: parsing "{value}": invalid syntax'
            raise Rejected(Reason.INVALID, f"invalid filter 'exited={value}': {message}")
        return int(value)

    def _creation_time(self, key: str) -> int | None:
        values = self._filters.get(key)
        return self._views.containers.find(values[0]).created_at if values else None

    def _descendant_images(self) -> frozenset[str] | None:
        ancestors = self._filters.get("ancestor")
        if "ancestor" not in self._filters:
            return None
        image_ids = {image.image_id for value in ancestors for image in self._views.images.images_of_name(value)}
        grown = True
        while grown:  # images that were committed from one of them descend from it too
            children = {image.image_id for image in self._views.images if image.parent in image_ids}
            grown = not children <= image_ids
            image_ids |= children
        return frozenset(image_ids)

    def _on_network(self, state: ContainerState) -> bool:
        """Match a network's name, or a prefix of its id if the container has joined it. Source: moby daemon/list.go."""
        networks = self._filters.get("network")
        return "network" not in self._filters or any(
            attachment.name == value or attachment.network_id.startswith(value)
            for attachment in state.networks
            for value in networks
        )


def _port_range(key: str, value: str) -> tuple[str, int, int]:
    """Return protocol, first and last port of `80`, `80/tcp` or `8000-8010/udp`."""
    numbers, _, protocol = value.partition("/")
    first, _, last = numbers.partition("-")
    if ":" in numbers:
        raise Rejected(Reason.INVALID, f"filter for '{key}' should not contain ':': {value}")
    last = last or first
    if not (_PORT.fullmatch(first) and _PORT.fullmatch(last) and int(first) <= int(last) <= PORT_MAX):
        raise Rejected(Reason.INVALID, f"error while looking up for {key} {value}: invalid port range")
    return protocol or "tcp", int(first), int(last)


def image_name(state: ContainerState, images: Images) -> str:
    """Return the IMAGE column: the name from which the container was created, or the id if that name has moved."""
    if images.way_to(state.image_id, state.config.image):
        return state.config.image
    return state.image_id
