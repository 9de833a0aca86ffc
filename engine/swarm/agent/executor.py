"""Brings the container of each assigned task to the task's desired phase.

Each step follows from the assignment and the container's state in the node's own log, so a restarted engine continues
where it was. A container is started at most once.
"""

import contextlib
import itertools
import math
from collections.abc import Callable
from functools import partial

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container import commands as c
from engine.aggregates.container.events import ContainerStopRequested
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.swarm.task import Observation, Phase, TaskState, container_of
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.network.subnet import overlap
from engine.aggregates.values.swarm.service import PluginSpec, TaskID
from engine.drivers.interfaces.registry import Credentials
from engine.drivers.interfaces.swarm import MemoryFiles
from engine.eventlog.store import StateStore
from engine.lib.concurrency.backoff import RETRY_S_MIN
from engine.lib.concurrency.keyed_tasks import KeyedTasks
from engine.lib.concurrency.waiting import Notifier
from engine.lib.errors import DriverError, Rejected
from engine.operations.container.create import CreateOptions
from engine.planning.image.requests import PullRequest
from engine.planning.swarm.assignment.containers import (
    container_request,
    has_data_of_slot,
    has_other_addresses,
    observe,
    task_endpoints,
    task_files,
    task_of,
    with_volumes,
)
from engine.planning.swarm.assignment.items import Assigned, PortsItem, SpecItem, TaskItem, spec_key
from engine.planning.swarm.templates import TaskTemplates
from engine.reactors.container.start_stop import request_start, request_stop
from engine.swarm.agent.ipv6_listeners import Ipv6Listeners
from engine.swarm.agent.node_volumes import OWNER, NodeVolumes
from engine.swarm.agent.plugin_tasks import PluginTasks
from engine.swarm.agent.router import ROUTES, Router
from engine.swarm.agent.task_support import TaskSupport
from engine.swarm.drivers import NodeDrivers

WITHDRAWAL_S = 20.0
"""A task that is to be stopped waits at most this long for other nodes to take it out of their load balancers."""
REQUESTS_S = 2.0
"""The pause between a task's withdrawal and its stop signal, for the requests that it has already got."""
PREPARING_MAX = 8
REGISTRY_S = 5.0
"""A task whose image is here waits this long for the first answer of its registry."""
_ACTOR = "reactor:agent"


class Executor:
    """Creates, starts, stops and removes the containers of this node's tasks.

    Args:
        keyed_tasks: Runs the work for each task, one step at a time.
        report: Called with what is seen of a task, possibly more than once.
    """

    def __init__(
        self,
        store: StateStore,
        drivers: NodeDrivers,
        support: TaskSupport,
        router: Router,
        volumes: NodeVolumes,
        keyed_tasks: KeyedTasks,
        report: Callable[[TaskID, Observation], None],
    ) -> None:
        self._store = store
        self._support = support
        self._router = router
        self._volumes = volumes
        self._keyed_tasks = keyed_tasks
        self._report = report
        self._networks = drivers.networks
        self._files = drivers.swarm().files
        self._assigned: Assigned | None = None
        self._reassigned = Notifier()
        self._preparing: dict[TaskID, trio.CancelScope] = {}
        self._rejections: dict[TaskID, str] = {}
        self._lacking_secrets: set[str] = set()
        self._pulls: dict[str, _Pull] = {}
        self._plugins = PluginTasks(support.plugins)
        self._listeners = Ipv6Listeners(store, drivers.sandboxes, drivers.swarm().overlays, keyed_tasks, self.reconcile)
        self._prepare_slots = trio.Semaphore(PREPARING_MAX)

    def assign(self, assigned: Assigned) -> None:
        previous, self._assigned = self._assigned, assigned
        self._reassigned.notify()
        tasks = assigned.all(TaskItem)
        previous_tasks = previous.all(TaskItem) if previous is not None else {}
        changed = {key for key in tasks.keys() | previous_tasks.keys() if tasks.get(key) != previous_tasks.get(key)}
        lacked_secrets = self._lacking_secrets
        self._lacking_secrets = {task_id for _, task_id in assigned.awaited()}
        changed |= lacked_secrets - self._lacking_secrets
        if previous is None:
            changed |= local_tasks(self._store, self._files)
        elif assigned.swarm.has_ipv6 and not previous.swarm.has_ipv6:
            changed |= tasks.keys()
        for task_id in map(TaskID, sorted(changed)):
            if task_id in self._preparing and not (task_id in tasks and tasks[task_id].task.is_wanted):
                self._preparing[task_id].cancel()
            self.reconcile(task_id)
        if self._plugins.installed():
            self.reconcile_plugins()

    def reconcile_plugins(self) -> None:
        """Check the tasks that install plugins, and remove the plugins of services that have left this node."""
        if self._assigned is None:
            return
        unassigned = {plugin.release.service_id for plugin in self._plugins.installed()}
        for item in self._assigned.all(TaskItem).values():
            unassigned.discard(item.task.service_id)
            if self._plugin_of(item.task) is not None:
                self.reconcile(item.task.id)
        for service_id in sorted(unassigned):
            self._keyed_tasks.start(("plugin", service_id), partial(self._plugins.remove, service_id), lambda: True)

    def _plugin_of(self, task: TaskState) -> PluginSpec | None:
        item = self._assigned.get(SpecItem, spec_key(task)) if self._assigned is not None else None
        return item.spec.task_template.plugin_spec if item is not None else None

    def reconcile(self, task_id: TaskID) -> None:
        """Schedule a task's next step. Before the first assignments, every container stays as it is."""
        if self._assigned is not None:
            self._keyed_tasks.start(task_id, partial(self._reconcile, task_id), lambda: True)

    async def _reconcile(self, task_id: TaskID) -> None:
        # Loaded, because a task whose container was removed before this start must not get a new one.
        container = await self._store.log.load(CONTAINER, container_of(task_id))
        assigned = self._assigned
        item = assigned.get(TaskItem, task_id) if assigned is not None else None
        if assigned is None or item is None:
            self._rejections.pop(task_id, None)
            await remove_task(self._store, self._files, task_id)
            return
        if item.task.occupies and has_other_addresses(container, item.task):
            await remove_task(self._store, self._files, task_id)
            container = self._store.container(container.container_id)
        task = item.task
        seen = await self._observe(task, container)
        if seen.phase is Phase.RUNNING:
            warning = task.seen.error if task.is_running else await self._subnet_warning(task)
            seen = replace(
                seen, error=warning, ipv6_ports=await self._listeners.listening_ports(task, container, assigned)
            )
        self._report(task_id, seen)
        is_over = task.has_ended or not task.is_wanted
        if container.alive:
            if container.stop is None and (is_over or container.health.status is HealthStatus.UNHEALTHY):
                if is_over and item.is_balanced and task.is_running:
                    await self._drain(task_id)
                await _stop(self._store, task_id)
        elif seen.phase.is_end:
            self._files.discard(task_id)
        elif not is_over and not container.starting and task_id not in self._lacking_secrets:
            try:
                with self._preparing.setdefault(task_id, trio.CancelScope()):
                    await self._advance(task, assigned, exists=seen.has_container)
            except (Rejected, DriverError) as error:
                self._rejections[task_id] = error.message
                self.reconcile(task_id)
            finally:
                del self._preparing[task_id]

    async def _drain(self, task_id: TaskID) -> None:
        """Return when a task gets no new connections, and has had time for its last ones."""
        with trio.move_on_after(WITHDRAWAL_S):
            while self._assigned and (item := self._assigned.get(TaskItem, task_id)) and item.task.is_draining:
                await self._reassigned.next.wait()
        await self._router.ready(())
        await trio.sleep(REQUESTS_S)

    async def _observe(self, task: TaskState, container: ContainerState) -> Observation:
        exists = container.status is not Status.ABSENT
        if task.id in self._rejections and not container.run:
            return Observation(phase=Phase.REJECTED, error=self._rejections[task.id], has_container=exists)
        if task.is_running and container.alive and container.health.status is HealthStatus.UNHEALTHY:
            return replace(task.seen, is_unhealthy=True)
        if exists:
            seen = observe(container, is_wanted=task.is_wanted)
            has_just_completed = seen.phase is Phase.COMPLETE and not task.has_ended
            if has_just_completed and await trio.to_thread.run_sync(self._was_interrupted, container):
                return replace(seen, phase=Phase.FAILED, error="task: stopped by its node")
            return seen
        if not task.is_wanted:
            return Observation(phase=Phase.SHUTDOWN)
        if plugin := self._plugin_of(task):
            return self._plugins.observe(task, plugin)
        if task.seen.has_container:
            return Observation(phase=Phase.FAILED, error=f"No such container: {container.container_id}")
        return Observation(phase=Phase.PREPARING)

    def _was_interrupted(self, container: ContainerState) -> bool:
        """Whether the engine has stopped a container, whose exit code 0 then does not mean that its work is done.

        The swarm may still want the task: the engine has shut down, or the swarm was restored from a backup that is
        older than the order to stop. Blocks.
        """
        return any(
            isinstance(recorded.event, ContainerStopRequested)
            and (recorded.event.shutdown or recorded.cause.actor == _ACTOR)
            for recorded in self._store.log.history(CONTAINER.stream(container.container_id))
        )

    async def _subnet_warning(self, task: TaskState) -> str:
        """Return a warning if one of the task's networks hides hosts from it that its node has a route to."""
        routes = await self._networks.host_routes() if task.addresses else ()
        # A VPN's two routes with the prefix length 1 are a default route.
        destinations = [route.destination for route in routes if not route.destination.endswith("/1")]
        for network in filter(None, map(self._store.views.networks.get, task.addresses)):
            for pool, route in itertools.product(network.settings.pools, destinations):
                if overlap(pool.subnet, route):
                    subnet = f"subnet {pool.subnet} of network {network.settings.name}"
                    return f"warning: {subnet} overlaps the node's route to {route}"
        return ""

    async def _advance(self, task: TaskState, assigned: Assigned, *, exists: bool) -> None:
        """Create the container, and start it if that is desired. Raises Rejected and DriverError."""
        item = assigned.get(SpecItem, spec_key(task))
        published = assigned.get(PortsItem, task.service_id)
        assert item is not None, "a task that has not ended comes with its spec"
        if plugin := self._plugin_of(task):
            await self._plugins.advance(task, plugin, item.credentials, _cause(task.id))
            return
        spec = item.spec
        templates = TaskTemplates(spec, task, self._support.describe())
        if not exists:
            await self._pull(task, item)
        if task.desired is Phase.RUNNING:
            await self._wait_for_predecessors(task.name_in(spec.name), assigned)
        await self._router.ready(spec.network_ids, [port.place for port in published.ports] if published else ())
        mounted = [await self._volumes.mount(volume.id) for volume in task.volumes]
        async with self._prepare_slots:
            # Also for a container that exists, because a reboot of the host removes the files.
            files = {
                target.name: self._files.write(
                    task.id, str(number), data, uid=int(target.uid or 0), gid=int(target.gid or 0), mode=target.mode
                )
                for number, (target, data) in enumerate(task_files(task.id, item, templates, assigned))
            }
            if not exists:
                request = container_request(
                    task, spec.with_container(templates.container()), task_endpoints(task, spec, assigned), files
                )
                request = with_volumes(request, mounted)
                await self._support.creator.create(
                    container_of(task.id), task.name_in(spec.name), request, CreateOptions(), _cause(task.id)
                )
            if task.desired is Phase.RUNNING:
                await self._start(task.id)

    async def _wait_for_predecessors(self, task_name: str, assigned: Assigned) -> None:
        """Return when the unwanted tasks of a task's slot that can write to its data have stopped on this node.

        The leader waits only for tasks that it knows to run. It has given up those of a node that was down, and does
        not know those of a removed service or from before a restore.
        """
        containers = self._store.views.containers
        for container in [other for other in containers if other.alive and has_data_of_slot(other, task_name)]:
            item = assigned.get(TaskItem, task_of(container))
            if item is None or item.task.has_ended or not item.task.is_wanted:
                await self._store.pump.until(CONTAINER, container.container_id, lambda state: not state.alive)

    async def _start(self, task_id: TaskID) -> None:
        store = self._store
        container = store.newest(container_of(task_id))
        if container.run:
            return
        await request_start(store, self._support.ephemeral, container, _cause(task_id))
        await store.pump.until(CONTAINER, container.container_id, lambda state: not state.starting)

    async def _pull(self, task: TaskState, item: SpecItem) -> None:
        """Pull the image, unless it is here, named by its digest or id, and allowed by the image policy.

        If a tag cannot be pulled, the local image is used, as in moby. Tasks of one revision that are prepared together
        share one attempt.
        """
        name = item.spec.container.image
        images = self._store.views.images
        key = spec_key(task)
        local = images.lookup(name)
        is_pinned = local is not None and ("sha256:" in name or local.image_id.startswith(f"sha256:{name}"))
        if local is not None and is_pinned and await self._support.images.enforcer.allows_use(name, local):
            return
        pull = self._pulls.setdefault(key, _Pull())
        try:
            async with pull.lock:
                if pull.error is None:
                    pull.error = await self._try_pull(task, item, has_local_image=local is not None)
        finally:
            if not pull.lock.locked():
                self._pulls.pop(key, None)
        if images.lookup(name) is None:
            raise DriverError("pull", f"cannot pull {name}: {pull.error}" if pull.error else f"No such image: {name}")

    async def _try_pull(self, task: TaskState, item: SpecItem, *, has_local_image: bool) -> str:
        """Return why it has failed, or ""."""
        timeout = trio.move_on_after(REGISTRY_S if has_local_image else math.inf)

        async def on_progress(_message: object) -> None:
            timeout.deadline = math.inf

        credentials = msgspec.msgpack.decode(item.credentials, type=Credentials) if item.credentials else None
        request = PullRequest(reference=parse(item.spec.container.image).with_default_tag(), credentials=credentials)
        try:
            with timeout:
                await self._support.images.pull(request, on_progress, _cause(task.id))
        except (Rejected, DriverError) as error:
            return error.message
        return ""


class _Pull:
    """One attempt to pull an image. `error` is None until a task has tried, and "" after a success."""

    def __init__(self) -> None:
        self.lock = trio.Lock()
        self.error: str | None = None


def local_tasks(store: StateStore, files: MemoryFiles) -> set[str]:
    """Return the tasks of which this node has a container or files."""
    owners = (owner for owner in files.owners() if not owner.startswith(OWNER))
    return {*map(task_of, store.views.containers), *owners} - {"", ROUTES}


async def remove_task(
    store: StateStore, files: MemoryFiles, task_id: TaskID, grace_limit_s: float = math.inf, *, volumes: bool = True
) -> None:
    """Stop and remove a task's container, with its files. Idempotent.

    Its grace period is cut to `grace_limit_s`. With `volumes`, its anonymous volumes are removed too.
    """
    container_id = container_of(task_id)
    while store.newest(container_id).status not in (Status.ABSENT, Status.REMOVED):
        await store.pump.until(
            CONTAINER, container_id, lambda state: state.status is not Status.ABSENT and not state.starting
        )
        settled_runs = store.container(container_id).settled_runs
        await _stop(store, task_id)
        with trio.move_on_after(grace_limit_s):
            await store.pump.until(CONTAINER, container_id, lambda state: not state.alive)
        try:
            remove = c.RemoveContainer(container_id=container_id, at=store.clock.now_ns(), force=True, volumes=volumes)
            await store.log.execute(remove, cause=_cause(task_id))
        except Rejected:  # Its removal is in progress, or a cancelled step has still requested its start.
            if store.newest(container_id).run > settled_runs:
                await trio.sleep(RETRY_S_MIN)
                continue
        await store.pump.until(CONTAINER, container_id, lambda state: state.status is not Status.REMOVING)
        break
    files.discard(task_id)


async def _stop(store: StateStore, task_id: TaskID) -> None:
    with contextlib.suppress(Rejected):  # It has ended.
        await request_stop(store, store.container(container_of(task_id)), _cause(task_id), default_timeout_s=0)


def _cause(task_id: TaskID) -> Cause:
    return Cause(actor=_ACTOR, correlation=f"task:{task_id}")
