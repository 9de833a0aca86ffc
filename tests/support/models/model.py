"""Docker's containers as a table of states: the response of each call, and what is visible after it.

Written from Docker's manual and moby's daemon (`kill.go`, `start.go`, `stop.go`, `restart.go`, `pause.go`, `rename.go`,
`delete.go`, `monitor.go`, `container_operations.go`), not from the engine's code. It models one daemon with a few
containers that all run the same program (`PROGRAM`). The program ends with 143 at SIGTERM, or ignores it; an exec can
end it with any code; other signals do not end it.

Owns: statuses as clients see them in `State`, and the events of each container, in order. Does not know: time,
addresses, ids.
"""

from dataclasses import dataclass, field

OK, CREATED, DONE, SAME = 200, 201, 204, 304
BAD, FORBIDDEN, MISSING, CONFLICT, FAILED = 400, 403, 404, 409, 500
UNSTARTED_CODE = 128
BUILTIN = ("bridge", "host", "none")
ANY, ONLY = 0, -1
"""Which network with a name a container uses: any or only an existing connection, or the number of a particular one."""

PROGRAM = (
    "trap 'exit $(cat /dev/shm/code)' USR1; {term}; trap : HUP; touch /dev/shm/ready; "
    "while :; do sleep 1000 & wait $!; done"
)


def program(*, ignores_term: bool) -> list[str]:
    return ["sh", "-c", PROGRAM.format(term="trap '' TERM" if ignores_term else "trap 'exit 143' TERM")]


@dataclass
class Container:
    """One container as clients see it. `mode` is `bridge`, a network's name, `host`, `none`, or `container:<key>`."""

    key: str
    name: str
    mode: str
    policy: str = "no"
    retries: int = 0
    auto_remove: bool = False
    ignores_term: bool = False
    status: str = "created"
    exit_code: int = 0
    restart_count: int = 0
    started_before: bool = False
    manually_stopped: bool = False
    networks: dict[str, int] = field(default_factory=dict)
    """Name -> which of the networks with that name: any until the container has been connected to one."""
    events: list[str] = field(default_factory=list)
    thawed: bool = False
    """A signal thawed it once. Whether an `unpause` is reported before its exit is undefined."""

    @property
    def running(self) -> bool:
        return self.status in ("running", "paused")

    def told(self, *events: str) -> None:
        self.events += events


class Model:
    """Each method is a call, and returns the status of the response."""

    def __init__(self) -> None:
        self.containers: dict[str, Container] = {}
        """By key: a number that the caller assigns at creation, as an id."""
        self.gone: dict[str, Container] = {}
        self.networks: dict[str, int] = {}
        """Name -> its number among all networks that were created."""
        self.networks_made = 0

    def named(self, name: str) -> Container | None:
        return next((c for c in self.containers.values() if c.name == name), None)

    # -- existence -----------------------------------------------------------------------------------------------------

    def create(self, container: Container) -> int:
        """Rules of the configuration are checked before the name."""
        if container.auto_remove and container.policy != "no":
            return BAD
        if self.named(container.name) is not None:
            return CONFLICT
        if not container.mode.startswith("container:"):
            container.networks = {container.mode: ANY}
        self.containers[container.key] = container
        container.told("create")
        return CREATED

    def remove(self, name: str, *, force: bool) -> int:
        container = self.named(name)
        if container is None:
            return MISSING
        if container.running and not force:
            return CONFLICT
        if container.running:
            container.told("kill 9")
            self._ends(container, 137, by_policy=False)
        self._goes(container)
        return DONE

    def prune(self) -> list[str]:
        """Return the keys of the removed containers."""
        stopped = [c for c in self.containers.values() if not c.running]
        for container in stopped:
            self._goes(container)
        return [container.key for container in stopped]

    def rename(self, name: str, new: str) -> int:
        container = self.named(name)
        if container is None:
            return MISSING
        if new == name:
            return BAD
        if self.named(new) is not None:
            return CONFLICT
        container.name = new
        container.told("rename")
        return DONE

    def update(self, name: str, policy: str, retries: int) -> int:
        container = self.named(name)
        if container is None:
            return MISSING
        if container.auto_remove and policy != "no":
            return CONFLICT
        container.policy, container.retries = policy, retries
        container.told("update")
        return OK

    # -- running -------------------------------------------------------------------------------------------------------

    def start(self, name: str) -> int:
        container = self.named(name)
        if container is None:
            return MISSING
        if container.status == "paused":
            return CONFLICT
        if container.status == "running":
            return SAME
        status = self._start(container)
        if status == DONE:
            container.restart_count = 0
        return status

    def _start(self, container: Container) -> int:
        """Includes the effects of a failed start: the exit code, and the removal of a container with `--rm`."""
        refused = self._refusal(container)
        if refused:
            container.exit_code = UNSTARTED_CODE
            if container.auto_remove:
                self._goes(container)
            return refused
        container.networks = {name: self.networks.get(name, ONLY) for name in container.networks}
        container.status, container.exit_code = "running", 0
        container.started_before, container.manually_stopped = True, False
        container.told("start")
        return DONE

    def _refusal(self, container: Container) -> int:
        if container.mode.startswith("container:"):
            owner = self.containers.get(container.mode.partition(":")[2])
            if owner is None:
                return FAILED  # not 404, because it is not the requested container
            return 0 if owner.running else CONFLICT
        return 0 if all(self._found(*attachment) for attachment in container.networks.items()) else MISSING

    def _found(self, network: str, which: int) -> bool:
        """A container that was connected to a network needs that one, not another with its name (getNetworkID)."""
        return network in BUILTIN or (network in self.networks and which in (ANY, self.networks[network]))

    def stop(self, name: str) -> int:
        container = self.named(name)
        if container is None:
            return MISSING
        if not container.running:
            return SAME
        self._stops(container)
        container.told("stop")
        container.manually_stopped = True
        self._removes_itself(container)
        return DONE

    def _stops(self, container: Container) -> None:
        container.thawed |= container.status == "paused"
        container.told("kill 15")
        if container.ignores_term:
            container.told("kill 9")
        self._ends(container, 137 if container.ignores_term else 143, by_policy=False)

    def restart(self, name: str) -> int:
        """A stop and a start. An impossible start is an error, whatever its reason."""
        container = self.named(name)
        if container is None:
            return MISSING
        if container.running:
            self._stops(container)
            container.told("stop")
        status = self._start(container)
        if status != DONE:
            return FAILED
        container.restart_count = 0
        container.told("restart")
        return DONE

    def kill(self, name: str, signal: int) -> int:
        """SIGKILL and the stop signal end the container, others do not; each thaws it."""
        container = self.named(name)
        if container is None:
            return MISSING
        if not container.running:
            return CONFLICT
        container.thawed |= container.status == "paused"
        container.told(f"kill {signal}")
        if container.status == "paused":
            container.status = "running"
        if signal in (9, 15):
            container.manually_stopped = True
        if signal == 9 or (signal == 15 and not container.ignores_term):
            self._ends(container, 128 + signal, by_policy=False)
            self._removes_itself(container)
        return DONE

    def pause(self, name: str) -> int:
        container = self.named(name)
        if container is None:
            return MISSING
        if container.status != "running":
            return CONFLICT
        container.status = "paused"
        container.told("pause")
        return DONE

    def unpause(self, name: str) -> int:
        container = self.named(name)
        if container is None:
            return MISSING
        if container.status != "paused":
            return FAILED
        container.status = "running"
        container.told("unpause")
        return DONE

    def ends_by_itself(self, name: str, code: int) -> None:
        """The program of a running container exits."""
        container = self.named(name)
        assert container is not None
        assert container.status == "running"
        self._ends(container, code, by_policy=True)
        if container.status == "exited":
            self._removes_itself(container)

    def _ends(self, container: Container, code: int, *, by_policy: bool) -> None:
        container.told(f"die {code}")
        container.status, container.exit_code = "exited", code
        if by_policy and self._wants_restart(container):
            count = container.restart_count + 1
            if self._start(container) == DONE:
                container.restart_count = count

    @staticmethod
    def _wants_restart(container: Container) -> bool:
        if container.manually_stopped:
            return False
        if container.policy == "on-failure":
            has_retries = container.retries == 0 or container.restart_count < container.retries
            return container.exit_code != 0 and has_retries
        return container.policy in ("always", "unless-stopped")

    def _removes_itself(self, container: Container) -> None:
        if container.auto_remove:
            self._goes(container)

    def _goes(self, container: Container) -> None:
        container.told("destroy")
        self.gone[container.key] = self.containers.pop(container.key)

    def daemon_restarts(self) -> None:
        """Running containers continue. Of the others, those with a matching policy start, after the containers whose
        namespaces they share."""
        due = [
            c for c in self.containers.values()
            if not c.running and c.started_before and (c.policy == "always" or self._wants_restart(c))
        ]  # fmt: skip
        for container in sorted(due, key=lambda c: c.mode.startswith("container:")):
            if self._start(container) == DONE:
                container.restart_count = 0

    # -- execs and waits -----------------------------------------------------------------------------------------------

    def exec(self, name: str) -> int:
        container = self.named(name)
        if container is None:
            return MISSING
        return CREATED if container.status == "running" else CONFLICT

    def wait(self, name: str) -> int | None:
        """Return the code that a wait for "not running" returns immediately; None if there is no container, or if it
        would wait."""
        container = self.named(name)
        return None if container is None or container.running else container.exit_code

    # -- networks ------------------------------------------------------------------------------------------------------

    def create_network(self, network: str) -> int:
        if network in self.networks:
            return CONFLICT
        self.networks_made += 1
        self.networks[network] = self.networks_made
        return CREATED

    def remove_network(self, network: str) -> int:
        """A network is in use if a running container is connected to it."""
        if network not in self.networks:
            return MISSING
        if any(c.running and network in c.networks for c in self.containers.values()):
            return FORBIDDEN
        del self.networks[network]
        return DONE

    def connect(self, network: str, name: str) -> int:
        container = self.named(name)
        if container is None or network not in self.networks:
            return MISSING
        if container.mode == "host" or container.mode.startswith("container:") or "none" in container.networks:
            return BAD
        is_attached = network in container.networks and self._found(network, container.networks[network])
        if is_attached:
            return FORBIDDEN if container.running else OK
        container.networks[network] = self.networks[network] if container.running else ANY
        return OK

    def disconnect(self, network: str, name: str) -> int:
        container = self.named(name)
        if container is None or (container.running and network not in self.networks):
            return MISSING
        if network not in container.networks:
            return FAILED
        del container.networks[network]
        return OK
