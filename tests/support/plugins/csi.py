"""The program of a CSI plugin whose volumes are folders of a shared one. It refuses calls in the wrong order."""

import os
import shutil
import signal
import stat
from pathlib import Path

import trio

from engine.drivers.linux import libc
from engine.lib.rpc import grpc
from engine.lib.rpc.http2 import Connection
from engine.lib.rpc.messages import decode, encode
from engine.lib.rpc.proto import csi_pb2 as pb

PASSWORD = "open-sesame"


def expect(holds: object, message: str, code: int = grpc.PRECONDITION) -> None:
    if not holds:
        raise grpc.Status(code, message)


class FolderPlugin:
    """A CSI plugin whose volumes are folders.

    `root` precedes the paths in requests. A file `<volume>@<node>` in the store marks a volume as attached.
    """

    def __init__(self, store: Path, node: str, root: str = "") -> None:
        self._store, self._node, self._root = store, node, root
        able = pb.Capabilities(capabilities=[pb.Capability(kind=pb.CapabilityType(type=number)) for number in (1, 2)])
        self.methods = {
            "Identity/GetPluginCapabilities": (pb.Empty, lambda _: able),
            "Controller/ControllerGetCapabilities": (pb.Empty, lambda _: able),
            "Controller/CreateVolume": (pb.CreateVolume, self._create),
            "Controller/DeleteVolume": (pb.DeleteVolume, self._delete),
            "Controller/ControllerPublishVolume": (pb.ControllerPublishVolume, self._attach),
            "Controller/ControllerUnpublishVolume": (pb.ControllerUnpublishVolume, self._detach),
            "Node/NodeGetCapabilities": (pb.Empty, lambda _: able),
            "Node/NodeGetInfo": (
                pb.Empty,
                lambda _: pb.NodeInfo(node_id=node, topology=pb.Topology(segments={"zone": node})),
            ),
            "Node/NodeStageVolume": (pb.NodeStageVolume, self._stage),
            "Node/NodePublishVolume": (pb.NodePublishVolume, self._publish),
            "Node/NodeUnpublishVolume": (pb.VolumeAtPath, self._unpublish),
            "Node/NodeUnstageVolume": (pb.VolumeAtPath, lambda request: Path(root + request.path, "on").unlink(True)),
        }

    async def serve(self, path: str, task_status: trio.TaskStatus = trio.TASK_STATUS_IGNORED) -> None:
        handle = grpc.server(
            {f"/csi.v1.{name}": self._answer for name in self.methods},
            lambda error: grpc.Status(grpc.INTERNAL, repr(error)),
        )
        listener = trio.socket.socket(trio.socket.AF_UNIX)
        await listener.bind(path)
        listener.listen()
        await trio.serve_listeners(
            lambda stream: Connection(stream, handle).run(), [trio.SocketListener(listener)], task_status=task_status
        )

    async def _answer(self, call: grpc.Call) -> bytes:
        kind, method = self.methods[call.method.removeprefix("/csi.v1.")]
        request = decode(await call.messages.one(), kind)
        if hasattr(request, "secrets"):
            expect(
                dict(request.secrets) == {"password": PASSWORD.encode()},
                f"wrong: {request.secrets}",
                grpc.UNAUTHENTICATED,
            )
        answer = method(request) or b""
        return answer if isinstance(answer, bytes) else encode(answer)

    def _create(self, request: pb.CreateVolume) -> pb.Created:
        expect(not request.parameters, "unknown parameter", grpc.INVALID)
        (self._store / request.name).mkdir(exist_ok=True)
        volume = pb.Volume(
            capacity_bytes=request.capacity.required_bytes, volume_id=request.name, topology=request.topology.requisite
        )
        return pb.Created(volume=volume)

    def _delete(self, request: pb.DeleteVolume) -> None:
        expect(not any(self._store.glob(f"{request.volume_id}@*")), "still attached")
        shutil.rmtree(self._store / request.volume_id, ignore_errors=True)

    def _attach(self, request: pb.ControllerPublishVolume) -> pb.Published:
        mark = self._store / f"{request.volume_id}@{request.node_id}"
        expect(set(self._store.glob(f"{request.volume_id}@*")) <= {mark}, "attached to another node")
        mark.touch()
        return pb.Published(publish_context={"mark": mark.name})

    def _detach(self, request: pb.ControllerUnpublishVolume) -> None:
        (self._store / f"{request.volume_id}@{request.node_id}").unlink(missing_ok=True)

    def _stage(self, request: pb.NodeStageVolume) -> None:
        expect(dict(request.publish_context) == {"mark": f"{request.volume_id}@{self._node}"}, "not attached")
        Path(self._root + request.staging_path, "on").touch()

    def _publish(self, request: pb.NodePublishVolume) -> None:
        expect(Path(self._root + request.staging_path, "on").exists(), "not staged")
        source, target = self._store / request.volume_id, Path(self._root + request.target_path)
        if not target.exists():
            if not request.capability.HasField("block"):
                target.mkdir()
            else:
                os.mknod(source := target, stat.S_IFBLK | 0o600, os.makedev(7, 0))
            libc.mount(str(source), str(target), "", libc.MS_BIND)

    def _unpublish(self, request: pb.VolumeAtPath) -> None:
        target = Path(self._root + request.path)
        expect(target.exists(), "not published", grpc.NOT_FOUND)
        libc.umount(str(target), 0)
        (target.rmdir if target.is_dir() else target.unlink)()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    trio.run(FolderPlugin(Path("/store"), os.environ["NODE"]).serve, "/run/docker/plugins/csi.sock")
