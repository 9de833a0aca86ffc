"""What every manager does for the agents of nodes, its own included: assignments, logs and execs."""

import contextlib

import trio

from engine.aggregates.values.swarm.cluster import NodeID
from engine.drivers.interfaces.plugins import Plugins
from engine.eventlog.cluster_keys import ValueCipher
from engine.eventlog.store import StateStore
from engine.lib.concurrency.bulkhead import Bulkhead, run_forever
from engine.lib.errors import DriverError
from engine.raft.peers.frames import AgentHello, ExecHello, Frames, LogsHello
from engine.raft.peers.loopback import loopback
from engine.swarm.agent.manager_access import RemoteManagers
from engine.swarm.identity import NodeIdentity
from engine.swarm.manager.dispatcher import Dispatcher
from engine.swarm.manager.exec_broker import ExecBroker
from engine.swarm.manager.log_broker import LogBroker
from engine.swarm.manager.replica import Replica
from engine.swarm.manager.secret_plugins import SecretPlugins

LOCAL_LOG_S = 3.0
"""How long the local agent waits for this manager's log to be current. Longer than an election."""


class TaskServer:
    """Runs the dispatcher and the brokers of logs and execs. Implements `ManagerAccess` for the local agent."""

    def __init__(
        self, store: StateStore, plugins: Plugins, replica: Replica, identity: NodeIdentity, cipher: ValueCipher
    ) -> None:
        self._replica = replica
        self._other_managers = RemoteManagers(store, identity)
        self._nursery: trio.Nursery
        secrets = SecretPlugins(plugins, replica.views)
        self.dispatcher = Dispatcher(replica.log, replica.views, cipher.decrypt, store.clock, secrets)
        self.logs = LogBroker(replica, self.dispatcher, store.entropy)
        self.execs = ExecBroker(replica, self.dispatcher, store.entropy)

    def start(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        run_forever(nursery, "dispatcher", self._run)

    async def _run(self) -> None:
        try:
            await self.dispatcher.run()
        finally:
            self.logs.close()

    async def serve(self, hello: AgentHello, frames: Frames, node_id: NodeID) -> None:
        """Serve a node's connection until it ends. Raises DriverError."""
        if isinstance(hello, LogsHello):
            await self.logs.serve(frames, node_id, hello.subscription)
        elif isinstance(hello, ExecHello):
            await self.execs.serve(frames, node_id, hello.key)
        else:
            await self.dispatcher.serve(frames, node_id)

    async def connect(self, hello: AgentHello, address: str = "") -> Frames:
        """Connect the local agent to this manager, or to another one if the leader's entries do not arrive here."""
        if address not in ("", self._replica.membership.addresses.advertise):
            return await self._other_managers.connect(hello, address)
        if not address and not await self._has_current_log():
            return await self._other_managers.connect(hello)
        agent_end, server_end = loopback()
        self._nursery.start_soon(self._serve_local_agent, hello, server_end, name="own node")
        return agent_end

    async def _has_current_log(self) -> bool:
        with trio.move_on_after(LOCAL_LOG_S):
            await self._replica.wait_until_prepared()
            await self._replica.log.node.read_index()
            return True
        return False

    async def _serve_local_agent(self, hello: AgentHello, frames: Frames) -> None:
        with Bulkhead("own node").contain(), contextlib.suppress(DriverError):
            async with contextlib.aclosing(frames):
                await self.serve(hello, frames, self._replica.membership.node_id)
