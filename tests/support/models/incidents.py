"""Incidents in a log of events: actions of people, containers, engine and host, recorded with the real deciders."""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

from engine.aggregates.container import commands as c
from engine.aggregates.container import exec as x
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause, Command, Recorded
from engine.aggregates.image import transfer
from engine.aggregates.network import network
from engine.aggregates.system import daemon, names
from engine.aggregates.system.names import NameKind
from engine.aggregates.values.container.config import ContainerConfig, HostConfig, PortBinding, Resources, RestartPolicy
from engine.aggregates.values.container.dependencies import Dependency, Need, Readiness
from engine.aggregates.values.container.health import HealthResult, HealthStatus
from engine.aggregates.values.container.usage import Usage
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.network.egress import Action, Attempt
from engine.aggregates.values.network.endpoints import Endpoint, NetworkAttachment
from replay.explain.container.facts import why
from replay.explain.explanation import Explanation
from replay.output.local_time import LocalTime
from tests.support.memory import Memory

SECOND = 10**9
THREE = int(datetime(2026, 12, 18, 3, tzinfo=UTC).timestamp()) * SECOND
"""Three in the morning, when every incident begins."""
ROOT = "uid=0 gid=0 pid=412 user=root exe=/usr/bin/docker"
CAROL = "uid=0 gid=0 pid=413 user=root login=carol exe=/usr/bin/docker"
SCRIPT = "uid=1000 gid=1000 pid=414 user=backup exe=/usr/bin/python3.11"
NETWORKS = {"bridge": "b0" * 32, "shop": "b1" * 32}


def _image_id(image: str) -> str:
    return f"sha256:{image.encode().hex():0<64.64}"


class MemoryLog:
    """The log's interface for `replay`, with a history in memory."""

    def __init__(self, log: list[Recorded]) -> None:
        self._log = log

    @property
    def head(self) -> int:
        return len(self._log)

    def history(self, stream: str, *, upto: int | None = None) -> Iterator[Recorded]:
        return (recorded for recorded in self._log[:upto] if recorded.stream == stream)

    def events(self, *, after: int = 0, upto: int | None = None) -> Iterator[Recorded]:
        return iter(self._log[after:upto])

    def newest_first(self, *, upto: int) -> Iterator[Recorded]:
        return reversed(self._log[:upto])


class Incident:
    """A night on a host. Each method happens at the clock's time; `wait` advances it."""

    def __init__(self) -> None:
        self.memory = Memory()
        self.memory.time_ns = THREE
        self.ids: dict[str, str] = {}
        self._created = 0
        for name, network_id in NETWORKS.items():
            settings = network.NetworkSettings(name=name, driver="bridge")
            self._tell(ROOT, network.CreateNetwork(network_id=network_id, at=THREE, settings=settings))
            self._tell("reactor:networks", network.ReportNetworkReady(network_id=network_id))
        self.engine_starts()
        self.wait(10)

    def why(self, name: str = "web", *, after_s: float = 60) -> Explanation:
        """Return the explanation, this long after the last event."""
        now = self.now + int(after_s * SECOND)
        return why(MemoryLog(self.memory.log), f"container:{self.ids[name]}", LocalTime(now, UTC))

    @property
    def now(self) -> int:
        return self.memory.time_ns

    def wait(self, seconds: float) -> None:
        self.memory.time_ns += int(seconds * SECOND)

    def _tell(self, actor: str, *commands: Command) -> None:
        self.memory.cause = Cause(actor=actor, correlation=f"req-{len(self.memory.log)}")
        self.memory.execute(*commands)

    def _state(self, name: str) -> ContainerState:
        return self.memory.state("container", self.ids[name])

    # -- people --------------------------------------------------------------------------------------------------------

    def create(
        self, name: str = "web", by: str = ROOT, *, policy: str = "", retries: int = 0, memory: int = 0,
        image: str = "nginx:1", networks: tuple[str, ...] = ("shop",), rm: bool = False,
        labels: dict[str, str] | None = None, egress: str = "", tcp_port: int = 0, **host_settings: Any,
    ) -> None:  # fmt: skip
        self.ids[name] = key = f"{0xA0 + self._created:02x}" * 32
        self._created += 1
        host = HostConfig(
            memory=memory,
            auto_remove=rm,
            restart_policy=RestartPolicy(name=policy, maximum_retry_count=retries),
            network_mode=networks[0],
            port_bindings={f"{tcp_port}/tcp": (PortBinding(host_port=str(tcp_port)),)} if tcp_port else None,
            security_opt=(f"egress={egress}",) if egress else None,
            **host_settings,
        )
        created = c.CreateContainer(
            container_id=key, at=self.now, name=name, image_id=_image_id(image), layers=(),
            config=ContainerConfig(image=image, labels=labels), env=None, host=host, mounts=(), platform="linux",
            runtime="native",
            networks=tuple(NetworkAttachment(name=network, network_id=NETWORKS[network]) for network in networks),
        )  # fmt: skip
        self._tell(by, names.ReserveName(kind=NameKind.CONTAINER, name=name, owner=key), created)

    def pull(self, image: str, by: str = ROOT, *, seconds: float) -> None:
        key = f"{len(self.memory.log):064x}"
        self._tell(by, transfer.BeginTransfer(transfer_id=key, at=self.now, kind="pull", reference=image))
        self.wait(seconds)
        self._tell("reactor:images", transfer.ReportTransferDone(transfer_id=key, images=(_image_id(image),)))

    def start(self, name: str = "web", by: str = ROOT, *, seconds: float = 0, **slow_phases: int) -> None:
        self._tell(by, c.StartContainer(container_id=self.ids[name], at=self.now))
        self.wait(seconds)
        self.started(name, **slow_phases)

    def started(self, name: str = "web", **slow_phases: int) -> None:
        state = self._state(name)
        endpoints = tuple(
            Endpoint(endpoint_id=f"{n:064x}", network_id=attachment.network_id, container_id=self.ids[name])
            for n, attachment in enumerate(state.networks)
        )
        report = c.ReportStarted(
            container_id=self.ids[name], run=state.run, at=self.now, pid=4711, endpoints=endpoints, ports=(),
            slow_phases=slow_phases,
        )  # fmt: skip
        self._tell("reactor:lifecycle", report)

    def run(self, name: str = "web", by: str = ROOT, **options: object) -> None:
        """`docker run -d`."""
        self.create(name, by, **options)
        self.start(name, by)
        self.wait(60)

    def stop(self, by: str = CAROL, name: str = "web", *, timeout_s: int = 10, shutdown: bool = False) -> None:
        deadline = self.now + timeout_s * SECOND
        command = c.StopContainer(
            container_id=self.ids[name], at=self.now, signal=15, deadline=deadline, shutdown=shutdown
        )
        self._tell(by, command)

    def restart(self, by: str = CAROL, name: str = "web") -> None:
        deadline = self.now + 10 * SECOND
        self._tell(by, c.RestartContainer(container_id=self.ids[name], at=self.now, signal=15, deadline=deadline))

    def kill(self, by: str = CAROL, name: str = "web", *, signal: int = 9) -> None:
        self._tell(by, c.KillContainer(container_id=self.ids[name], at=self.now, signal=signal))

    def remove(self, by: str = CAROL, name: str = "web", *, force: bool = False) -> None:
        key = self.ids[name]
        self._tell(by, c.RemoveContainer(container_id=key, at=self.now, force=force, volumes=False))

    def outgrow(self, used_bytes: int, name: str = "web") -> None:
        kill = c.KillOversized(
            container_id=self.ids[name], run=self._state(name).run, at=self.now, used_bytes=used_bytes
        )
        self._tell("reactor:size limits", kill)

    def removed(self, name: str = "web") -> None:
        key = self.ids[name]
        release = names.ReleaseName(kind=NameKind.CONTAINER, name=name, owner=key)
        self._tell("reactor:lifecycle", c.ReportRemoved(container_id=key, at=self.now), release)

    def limit(self, memory: int, by: str = CAROL, name: str = "web") -> None:
        key = self.ids[name]
        resources = Resources(memory=memory, memory_swap=-1)
        self._tell(by, c.UpdateContainer(container_id=key, at=self.now, resources=resources, restart_policy=None))
        self._tell("reactor:lifecycle", c.ReportUpdated(container_id=key, update=self._state(name).updates))

    def fail_update(self, by: str = CAROL, name: str = "web", *, memory: int = 0, egress: str = "") -> None:
        key, resources = self.ids[name], Resources(memory=memory, memory_swap=-1) if memory else None
        self._tell(
            by,
            c.UpdateContainer(container_id=key, at=self.now, resources=resources, restart_policy=None, egress=egress),
        )
        failure = c.ReportUpdateFailed(container_id=key, update=self._state(name).updates, error="busy")
        self._tell("reactor:lifecycle", failure)

    def reach(self, target: str, name: str = "web") -> None:
        attempts = (Attempt(action=Action.REACHED, target=target, count=1),)
        report = c.ReportEgress(container_id=self.ids[name], run=self._state(name).run, attempts=attempts, final=True)
        self._tell("reactor:egress", report)

    def set_egress(self, entries: str, by: str = CAROL, name: str = "web") -> None:
        key = self.ids[name]
        self._tell(
            by, c.UpdateContainer(container_id=key, at=self.now, resources=None, restart_policy=None, egress=entries)
        )
        self._tell("reactor:lifecycle", c.ReportUpdated(container_id=key, update=self._state(name).updates))

    def rename(self, name: str, new_name: str, by: str = ROOT) -> None:
        self.ids[new_name] = key = self.ids.pop(name)
        reserve = names.ReserveName(kind=NameKind.CONTAINER, name=new_name, owner=key)
        release = names.ReleaseName(kind=NameKind.CONTAINER, name=name, owner=key)
        self._tell(by, reserve, release, c.RenameContainer(container_id=key, name=new_name))

    def pause(self, by: str = CAROL, name: str = "web") -> None:
        self._tell(by, c.PauseContainer(container_id=self.ids[name], at=self.now))
        self._tell("reactor:lifecycle", c.ReportPaused(container_id=self.ids[name], at=self.now))

    def connect(self, by: str = CAROL, name: str = "web", *, to: str = "shop") -> None:
        key, network_id = self.ids[name], NETWORKS[to]
        attachment = NetworkAttachment(name=to, network_id=network_id)
        self._tell(by, c.ConnectContainer(container_id=key, at=self.now, attachment=attachment))
        endpoint = Endpoint(endpoint_id="e0" * 32, network_id=network_id, container_id=key)
        self._tell("reactor:lifecycle", c.ReportConnected(container_id=key, network_id=network_id, endpoint=endpoint))

    def disconnect(self, by: str = CAROL, name: str = "web", *, from_: str = "shop") -> None:
        key, network_id = self.ids[name], NETWORKS[from_]
        self._tell(by, c.DisconnectContainer(container_id=key, at=self.now, network_id=network_id, name=from_))
        self._tell("reactor:lifecycle", c.ReportDisconnected(container_id=key, network_id=network_id))

    def exec(self, program: str, by: str = CAROL, name: str = "web") -> None:
        secret = EncryptedValue(owner="exec", box=b"")
        self._tell(
            by,
            x.CreateExec(
                exec_id="ee" * 32, at=self.now, container_id=self.ids[name], spec=x.ExecSpec(), secret=secret,
                entrypoint=program,
            ),
        )  # fmt: skip

    # -- containers ----------------------------------------------------------------------------------------------------

    def exit(
        self, code: int, name: str = "web", *, signal: int | None = 0, oom: bool = False, lost: bool = False,
        usage: Usage | None = None, ago_s: int = 0,
    ) -> None:  # fmt: skip
        """Record an exit. `signal` is 0 for an exit without a signal, and None as in older logs."""
        report = c.ReportExited(
            container_id=self.ids[name], run=self._state(name).run, at=self.now - ago_s * SECOND, exit_code=code,
            oom_killed=oom, lost=lost, signal=signal, usage=usage,
        )  # fmt: skip
        self._tell("reactor:lifecycle", report)

    def overdue(self, name: str = "web") -> None:
        """The deadline of a stop has passed, and the engine kills the container."""
        run = self._state(name).run
        self._tell("reactor:lifecycle", c.ReportStopOverdue(container_id=self.ids[name], run=run, at=self.now))
        self.exit(137, name, signal=9)

    def start_fails(
        self, error: str, code: int = 128, by: str = ROOT, name: str = "web", *, transient: bool = False
    ) -> None:
        key = self.ids[name]
        self._tell(by, c.StartContainer(container_id=key, at=self.now))
        run = self._state(name).run
        failed = c.ReportStartFailed(
            container_id=key, run=run, at=self.now, error=error, exit_code=code, transient=transient
        )
        self._tell("reactor:lifecycle", failed)

    def restarted_by_policy(self, name: str = "web", *, delay_s: float = 0.1) -> None:
        self.wait(delay_s)
        self._tell("reactor:restart", c.StartContainer(container_id=self.ids[name], at=self.now))
        self.started(name)

    def restarted_after(self, dependency: str, name: str = "web", *, seconds: float) -> None:
        """The restart policy starts a container once it has waited for another one to become healthy."""
        key = self.ids[name]
        pending = Dependency(name=dependency, need=Need.HEALTHY, readiness=Readiness.PENDING)
        deadline = self.now + 300 * SECOND
        deferral = c.DeferStart(container_id=key, run=self._state(name).run, dependencies=(pending,), deadline=deadline)
        self._tell("reactor:restart", deferral)
        self.wait(seconds)
        ready = Dependency(name=dependency, need=Need.HEALTHY, readiness=Readiness.READY)
        self._tell("reactor:restart", c.StartContainer(container_id=key, at=self.now, dependencies=(ready,)))
        self.started(name)

    def health(self, name: str = "web", *, fails: int = 0, said: str = "", code: int = 1) -> None:
        result = HealthResult(started_at=self.now, finished_at=self.now, exit_code=code if fails else 0, output=said)
        status = HealthStatus.UNHEALTHY if fails else HealthStatus.HEALTHY
        report = c.ReportHealth(
            container_id=self.ids[name], run=self._state(name).run, at=self.now, status=status, failing_streak=fails,
            last=result,
        )  # fmt: skip
        self._tell("reactor:health", report)

    def short_of_memory(self, count: int = 1, name: str = "web") -> None:
        run = self._state(name).run
        report = c.ReportOutOfMemory(container_id=self.ids[name], run=run, at=self.now, count=count)
        self._tell("reactor:lifecycle", report)

    # -- engine and host -----------------------------------------------------------------------------------------------

    def engine_starts(self, *, boot: str = "boot-1", version: str = "1.0", seen_at: int = 0) -> None:
        started = daemon.ReportDaemonStarted(engine_id="e", at=self.now, version=version, boot_id=boot, seen_at=seen_at)
        self._tell("reactor:engine", started)

    def engine_stops(self) -> None:
        self._tell("signal:SIGTERM", daemon.ReportDaemonStopped(engine_id="e", at=self.now))

    def supervisor_dies(self) -> None:
        self._tell("reactor:engine", daemon.ReportSupervisorLost(engine_id="e", at=self.now))
