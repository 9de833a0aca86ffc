"""What the guides rollback.md and updates.md promise for one marked volume or folder, without the engine."""

from __future__ import annotations

from dataclasses import dataclass, field

OTHERS_KEPT = 5


@dataclass(eq=False)
class Deployment:
    number: int
    containers: frozenset[str]
    verdict: str
    places: list[int]  # The places of the deployments before it, and then its own.
    volume: Volume | None
    left_out: list[Deployment]  # Whose data rollbacks have not restored: the last and the first.
    data: int | None = None
    has_ended_long_ago: bool = False
    is_update: bool = False  # A client has made it, and it has a new container.
    is_all_new: bool = False  # Every service counts as new.
    down: frozenset[str] = frozenset()  # The `Project.down` at its end.


@dataclass(eq=False)
class Volume:
    data: int = 0


@dataclass
class Project:
    containers: frozenset[str] = frozenset()
    volume: Volume | None = None
    deployments: list[Deployment] = field(default_factory=list)
    lost: set[str] = field(default_factory=set)
    blocked_number: int = 0  # Of the last update whose snapshot has failed, until a deployment begins.
    is_sidecar_broken: bool = False  # It has broken in a good deployment, and exits with 1 after each start.
    is_folder_exchanged: bool = False
    sidecars: set[str] = field(default_factory=set)
    down: set[str] = field(default_factory=set)  # The containers that have ended by themselves, or have never run.
    have_run: set[str] = field(default_factory=set)
    names: dict[str, str] = field(default_factory=dict)
    failing_migrations: set[str] = field(default_factory=set)
    labelled: set[str] = field(default_factory=set)

    def deploy(self, *, fails: bool) -> None:
        """A command has changed the set of containers. It has not touched the data yet."""
        places = self.deployments[-1].places if self.deployments else []
        is_update = any(self.containers - each.containers for each in self.deployments[-1:])
        # Without a target, every service is new. It stays so until a deployment that has it becomes the target.
        target = self._best(places)
        is_all_new = target is None or (self.deployments[-1] is not target and self.deployments[-1].is_all_new)
        fails = fails or (is_all_new and self._is_failed_by_new_sidecar())
        self._end()
        self._begin("failed" if fails else "untried", [*places, self._next_number()], [])
        self.deployments[-1].is_update = is_update
        self.deployments[-1].is_all_new = is_all_new

    def block(self, label: str) -> bool:
        """The snapshot before an update fails, and clients leave it alone. Return whether it is rolled back."""
        self.blocked_number = self._next_number()
        if (target := self.target()) is self.deployments[-1]:
            return bool(label) and self.roll_back(target, with_data=False, removed_volume=None)
        return bool(label) and self._roll_back_as_labelled(label, None)

    def observe(self) -> None:
        """The observation period passes."""
        for current in self.deployments[-1:]:
            current.verdict = "good" if current.verdict == "untried" else current.verdict
            self._drop_surplus()

    def recover(self) -> None:
        """What had failed runs well for the observation period."""
        self.deployments[-1].verdict = "untried"
        self.observe()

    def let_hours_pass(self) -> None:
        for each in self.deployments[:-1]:
            each.has_ended_long_ago = True

    def respond(self, label: str, removed_volume: Volume | None) -> bool:
        """Clients leave an update with this label alone. Return whether it is rolled back."""
        if not any(each.verdict == "failed" and each.is_update for each in self.deployments[-1:]):
            return False
        return self._roll_back_as_labelled(label, removed_volume)

    def _roll_back_as_labelled(self, label: str, removed_volume: Volume | None) -> bool:
        target, with_data = self.target(), label == "rollback-with-data"
        if target is None:
            return False
        later = (each for each in self.deployments if each.number > target.number)
        are_attempts = all(each.verdict != "good" and each.places[-1] == each.number for each in later)
        if target.has_ended_long_ago or (with_data and not are_attempts):
            return False
        return self.roll_back(target, with_data=with_data, removed_volume=removed_volume)

    def target(self, *, with_data: bool = False) -> Deployment | None:
        if not self.deployments:
            return None
        current = self.deployments[-1]
        if self.containers - current.containers:  # An update has not started anything, so it is no deployment.
            return self._best(current.places)
        left_out = [each for each in current.left_out if each in self.deployments]
        return left_out[0] if with_data and left_out else self._best(current.places[:-1])

    def brings_back_a_broken_container(self, target: Deployment | None) -> bool:
        """A rollback by hand waits for every container that it brings back and starts, and then fails."""
        brought_back = target.containers - self.containers - self.not_started(target) if target else set()
        return self.is_sidecar_broken and bool(brought_back & self.sidecars)

    def roll_back(self, target: Deployment | None, *, with_data: bool, removed_volume: Volume | None) -> bool:
        """Return whether the command succeeds. Otherwise nothing changes."""
        if target is None or self._is_refused(target, with_data=with_data):
            return False
        self._end()
        self.containers = target.containers
        self.volume = self.volume or (Volume() if with_data else removed_volume)
        if with_data and self.volume and target.data is not None:
            self.volume.data = target.data
        fails = target.verdict == "untried" and target.is_all_new and self._is_failed_by_new_sidecar()
        left_out = target.left_out if with_data else [target, *target.left_out[-1:]]
        self._begin("failed" if fails else target.verdict, target.places, left_out)
        self.deployments[-1].is_all_new = target.is_all_new
        return True

    def run_out_of_space(self) -> None:
        safe = self.containers.union(*(each.containers for each in self._protected()))
        self.lost |= {container for each in self.deployments for container in each.containers} - safe

    def _is_refused(self, target: Deployment, *, with_data: bool) -> bool:
        started = target.containers - self.not_started(target)
        fails_again = target.verdict == "failed" and started & (self.labelled | self.failing_migrations)
        if fails_again or target.containers & self.lost or self.is_folder_exchanged:
            return True
        return target.data is None if with_data else target.containers == self.containers

    def _is_failed_by_new_sidecar(self) -> bool:
        """Without the label, each new service counts."""
        return self.is_sidecar_broken and not self.containers & self.labelled

    def not_started(self, target: Deployment) -> frozenset[str]:
        """What was down stays down, unless it has the label, has never run but is up now, or is needed."""
        down = target.containers & (self.down if target is self.deployments[-1] else target.down)
        up = {self.names[key] for key in self.containers - self.down}
        down -= self.labelled | {key for key in down - self.have_run if self.names[key] in up}
        services = {self.names[key].split("-")[1] for key in target.containers - down}
        return down - self.failing_migrations if services & {"app", "worker", "renamed"} else down

    def _best(self, places: list[int]) -> Deployment | None:
        newest = {each.places[-1]: each for each in self.deployments}
        earlier = [newest[place] for place in reversed(places) if place in newest]
        return next((each for verdict in ("good", "untried") for each in earlier if each.verdict == verdict), None)

    def _protected(self) -> list[Deployment]:
        pair = [each for last in self.deployments[-1:] for each in (last, self._best(last.places[:-1])) if each]
        return pair + [other for each in pair for other in each.left_out if other in self.deployments]

    def _next_number(self) -> int:
        return max(self.deployments[-1].number, self.blocked_number) + 1 if self.deployments else 1

    def _end(self) -> None:
        for current in self.deployments[-1:]:
            current.down = frozenset(self.down)
        if self.deployments and self.volume and self.deployments[-1].volume is self.volume:
            self.deployments[-1].data = self.volume.data

    def _begin(self, verdict: str, places: list[int], left_out: list[Deployment]) -> None:
        number, self.blocked_number = self._next_number(), 0
        self.deployments.append(Deployment(number, self.containers, verdict, places, self.volume, left_out))
        self._drop_surplus()

    def _drop_surplus(self) -> None:
        others = [each for each in self.deployments if each not in self._protected()]
        taken_back = [last.number - 1 for last in self.deployments[-1:] if last.places[-1] != last.number]
        for dropped in sorted(others, key=lambda e: e.verdict != "failed" or e.number in taken_back)[:-OTHERS_KEPT]:
            self.deployments.remove(dropped)
