"""The engine as a BuildKit worker: the platforms, labels and version that it reports to clients and frontends."""

from collections.abc import Callable, Sequence

from engine.aggregates.values.image.platform import Platform
from engine.builder.solver.entitlements import entitlements_of
from engine.config.daemon import DaemonConfig
from engine.drivers.interfaces.host import Host
from engine.formats.dockerfile.interface import DOCKERFILE_VERSION
from engine.formats.llb.operations import Platform as WirePlatform
from engine.lib.rpc.messages import to_message
from engine.lib.rpc.proto import buildkit_pb2 as pb
from engine.lib.rpc.proto import llb_pb2
from engine.version import BUILDKIT_RELEASE

_LABEL = "org.mobyproject.buildkit.worker."
VERSION = pb.Version(package="ishmael", version=f"v{BUILDKIT_RELEASE}.0", dockerfile=DOCKERFILE_VERSION)


class Worker:
    """Describes the engine to BuildKit's clients.

    Args:
        host_gateway: Returns the addresses for which `host-gateway` stands.

    Attributes:
        platform: The host's platform.
    """

    def __init__(
        self, host: Host, config: DaemonConfig, platform: Platform, host_gateway: Callable[[], Sequence[str]]
    ) -> None:
        self._host = host
        self._config = config
        self._host_gateway = host_gateway
        self.platform = WirePlatform(os=platform.os, architecture=platform.architecture, variant=platform.variant)

    def entitlements(self, requested: Sequence[str]) -> frozenset[str]:
        """See `entitlements_of`."""
        return entitlements_of(requested, self._config.builder)

    def describe(self) -> pb.Worker:
        """Return the worker's record.

        Without the label `snapshotter`, buildx refuses several platforms, attestations, OCI archives and separate
        caches.
        """
        labels = {"hostname": "ishmael"}
        if not self._config.classic_store:
            labels["snapshotter"] = "overlayfs"
        if addresses := self._host_gateway():
            labels["moby.host-gateway-ip"] = addresses[0]
        emulated = (WirePlatform(os="linux", architecture=name) for name in self._host.emulated())
        return pb.Worker(
            id="ishmael",
            labels={_LABEL + name: value for name, value in labels.items()},
            platforms=[to_message(platform, llb_pb2.Platform) for platform in (self.platform, *emulated)],
            version=VERSION,
        )
