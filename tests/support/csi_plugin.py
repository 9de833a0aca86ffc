"""The program of a CSI plugin whose volumes are folders of a shared one. It refuses calls in the wrong order."""

from __future__ import annotations

import os
import shutil
import signal
import stat
from pathlib import Path

import trio

from engine.build import wire
from engine.drivers.linux.storage import kernel
from engine.drivers.plugins import csi_messages as m
from engine.http2 import grpc
from engine.http2.connection import Connection

PASSWORD = "open-sesame"


def expect(holds: object, words: str, code: int = grpc.PRECONDITION) -> None:
    if not holds:
        raise grpc.Status(code, words)


class FolderPlugin:
    """root: precedes the paths in requests. `<volume>@<node>` in the store says that a volume is attached."""

    def __init__(self, store: Path, node: str, root: str = "") -> None:
        self._store, self._node, self._root = store, node, root
        able = m.Capabilities(tuple(m.Capability(m.CapabilityType(number)) for number in (1, 2)))
        self.methods = {
            "Identity/GetPluginCapabilities": (m.Empty, lambda _: able),
            "Controller/ControllerGetCapabilities": (m.Empty, lambda _: able),
            "Controller/CreateVolume": (m.CreateVolume, self._create),
            "Controller/DeleteVolume": (m.DeleteVolume, self._delete),
            "Controller/ControllerPublishVolume": (m.ControllerPublishVolume, self._attach),
            "Controller/ControllerUnpublishVolume": (m.ControllerUnpublishVolume, self._detach),
            "Node/NodeGetCapabilities": (m.Empty, lambda _: able),
            "Node/NodeGetInfo": (m.Empty, lambda _: m.NodeInfo(node, 0, m.Topology({"zone": node}))),
            "Node/NodeStageVolume": (m.NodeStageVolume, self._stage),
            "Node/NodePublishVolume": (m.NodePublishVolume, self._publish),
            "Node/NodeUnpublishVolume": (m.VolumeAtPath, self._unpublish),
            "Node/NodeUnstageVolume": (m.VolumeAtPath, lambda asked: Path(root + asked.path, "on").unlink(True)),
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
        asked = wire.decode(await call.messages.one(), kind)
        if hasattr(asked, "secrets"):
            expect(asked.secrets == {"password": PASSWORD.encode()}, f"wrong: {asked.secrets}", grpc.UNAUTHENTICATED)
        answer = method(asked) or b""
        return answer if isinstance(answer, bytes) else wire.encode(answer)

    def _create(self, asked: m.CreateVolume) -> m.Created:
        expect(not asked.parameters, "unknown parameter", grpc.INVALID)
        (self._store / asked.name).mkdir(exist_ok=True)
        size, places = asked.capacity or m.CapacityRange(), asked.topology or m.TopologyRequirement()
        return m.Created(m.Volume(size.required_bytes, asked.name, {}, places.requisite))

    def _delete(self, asked: m.DeleteVolume) -> None:
        expect(not any(self._store.glob(f"{asked.volume_id}@*")), "still attached")
        shutil.rmtree(self._store / asked.volume_id, ignore_errors=True)

    def _attach(self, asked: m.ControllerPublishVolume) -> m.Published:
        mark = self._store / f"{asked.volume_id}@{asked.node_id}"
        expect(set(self._store.glob(f"{asked.volume_id}@*")) <= {mark}, "attached to another node")
        mark.touch()
        return m.Published({"mark": mark.name})

    def _detach(self, asked: m.ControllerUnpublishVolume) -> None:
        (self._store / f"{asked.volume_id}@{asked.node_id}").unlink(missing_ok=True)

    def _stage(self, asked: m.NodeStageVolume) -> None:
        expect(asked.publish_context == {"mark": f"{asked.volume_id}@{self._node}"}, "not attached")
        Path(self._root + asked.staging_path, "on").touch()

    def _publish(self, asked: m.NodePublishVolume) -> None:
        expect(Path(self._root + asked.staging_path, "on").exists(), "not staged")
        source, target = self._store / asked.volume_id, Path(self._root + asked.target_path)
        if not target.exists():
            if asked.capability.block is None:
                target.mkdir()
            else:
                os.mknod(source := target, stat.S_IFBLK | 0o600, os.makedev(7, 0))
            kernel.mount(str(source), str(target), "", kernel.MS_BIND)

    def _unpublish(self, asked: m.VolumeAtPath) -> None:
        target = Path(self._root + asked.path)
        expect(target.exists(), "not published", grpc.NOT_FOUND)
        kernel.umount(str(target), 0)
        (target.rmdir if target.is_dir() else target.unlink)()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    trio.run(FolderPlugin(Path("/store"), os.environ["NODE"]).serve, "/run/docker/plugins/csi.sock")
