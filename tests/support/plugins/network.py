"""A strict plugin for networks and addresses: it refuses what comes twice or out of order, and shows what it keeps."""

import ipaddress
import itertools
import threading
from typing import Any

from tests.support.engine import Engine
from tests.support.plugins.servers import Stub

Message = dict[str, Any]


class Wire(Stub):
    """A network plugin that makes a bridge for each network, and a veth pair for each endpoint.

    `joined` overrides fields of the answer to Join.
    """

    def __init__(self, engine: Engine) -> None:
        super().__init__(
            "NetworkDriver",
            "IpamDriver",
            GetCapabilities=lambda _: {"Scope": "local", "RequiresMACAddress": True, "RequiresRequestReplay": True},
            GetDefaultAddressSpaces=lambda _: {"LocalDefaultAddressSpace": "here", "GlobalDefaultAddressSpace": "all"},
            RequestPool=self._request_pool,
            ReleasePool=lambda request: self._drop("pool", self.pools.pop(request["PoolID"], "")),
            RequestAddress=self._request_address,
            ReleaseAddress=lambda request: self._drop(
                "address", request["PoolID"] in self.pools and request["Address"]
            ),
            CreateNetwork=self._create_network,
            DeleteNetwork=lambda request: (
                self._drop("network", request["NetworkID"]) or self._ip(request, "link del {bridge}")
            ),
            CreateEndpoint=self._create_endpoint,
            DeleteEndpoint=lambda request: (
                self._drop("endpoint", request["EndpointID"]) or self._ip(request, "link del {outer}")
            ),
            Join=self._join,
            Leave=lambda request: self._drop("join", request["EndpointID"]),
            ProgramExternalConnectivity=lambda request: self._keep("ports", request["EndpointID"]),
            RevokeExternalConnectivity=lambda request: self._drop("ports", request["EndpointID"]),
        )
        self._engine, self._numbers = engine, itertools.count()
        self._gateways: dict[str, str] = {}
        self.kept: set[tuple[str, str]] = set()
        self.pools: dict[str, str] = {}
        self.joined: Message = {}

    def kill_engine_after(self, method: str) -> threading.Event:
        """The next call has its effect, but the engine dies before the answer. The event is set then."""
        ordinary, killed = self.methods[method], threading.Event()

        def fatal(request: Message) -> None:
            self.methods[method] = ordinary
            ordinary(request)
            self._engine.kill()
            killed.set()

        self.methods[method] = fatal
        return killed

    def _keep(self, kind: str, name: str) -> Message | None:
        return {"Err": f"{kind} {name} exists"} if (kind, name) in self.kept else self.kept.add((kind, name))

    def _drop(self, kind: str, name: str) -> Message | None:
        return self.kept.remove((kind, name)) if (kind, name) in self.kept else {"Err": f"no {kind} {name}"}

    def _ip(self, request: Message, *lines: str) -> None:
        end = request.get("EndpointID", "")[:8]
        for line in lines:
            command = line.format(bridge=f"wire{request['NetworkID'][:8]}", outer=f"out{end}", inner=f"in{end}")
            self._engine.in_namespace("ip", *command.split(), check=False)

    def _request_pool(self, request: Message) -> Message:
        offers = ["fd77::/64"] if request["V6"] else ["172.17.0.0/24", "10.77.0.0/24", "10.78.0.0/24"]
        subnet = request["Pool"] or next(offer for offer in offers if ("pool", offer) not in self.kept)
        if self._keep("pool", subnet):
            return {"Error": "the pool is taken"}
        self.pools[pool_id := f"pool-{next(self._numbers)}"] = subnet
        return {"PoolID": pool_id, "Pool": subnet}

    def _request_address(self, request: Message) -> Message:
        pool = ipaddress.ip_network(self.pools[request["PoolID"]])
        offers = (str(pool[number]) for number in range(100, 200))
        address = request["Address"] or next(offer for offer in offers if ("address", offer) not in self.kept)
        return self._keep("address", address) or {"Address": f"{address}/{pool.prefixlen}"}

    def _create_network(self, request: Message) -> Message | None:
        gateway = self._gateways[request["NetworkID"]] = request["IPv4Data"][0].get("Gateway", "")
        self._ip(request, "link add {bridge} up type bridge", f"address add {gateway} dev {{bridge}}")
        return self._keep("network", request["NetworkID"])

    def _create_endpoint(self, request: Message) -> Message:
        self._ip(request, "link add {outer} up master {bridge} type veth peer name {inner}")
        interface = (
            {} if request["Interface"]["Address"] else {"Address": "10.99.0.9/24", "MacAddress": "02:00:00:00:00:09"}
        )
        return self._keep("endpoint", request["EndpointID"]) or {"Interface": interface}

    def _join(self, request: Message) -> Message:
        self._engine.in_namespace("nsenter", f"--net={request['SandboxKey']}", "true")
        return self._keep("join", request["EndpointID"]) or {
            "InterfaceName": {"SrcName": f"in{request['EndpointID'][:8]}", "DstPrefix": "eth"},
            "Gateway": self._gateways[request["NetworkID"]].partition("/")[0],
            **self.joined,
        }
