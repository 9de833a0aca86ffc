"""Plugins of the Node Resource Interface: one that the engine starts, and one that connects."""

import contextlib
import json
import random
import signal
import socket
import sys
import threading
from pathlib import Path

import pytest

from engine.drivers.interfaces.nri import NriContainer
from engine.drivers.plugins.nri_adjustments import Adjustments
from engine.lib.errors import DriverError
from engine.lib.rpc import ttrpc
from engine.lib.rpc.messages import encode
from engine.lib.rpc.proto import nri_pb2 as pb
from engine.lib.rpc.proto import ttrpc_pb2
from tests.support.engine import ROOT, running_engine
from tests.support.plugins.nri import serve


@pytest.mark.root
def test_plugins_adjust_new_containers_in_order(tmp_path: Path) -> None:
    file, program, existing = tmp_path / "daemon.json", tmp_path / "10-first", []
    program.write_text(f"#!/bin/sh\ncd {ROOT} && exec {sys.executable} -m tests.support.plugins.nri\n")
    program.chmod(0o755)
    (tmp_path / "first.conf").write_text("configured")
    options = {"enable": True, "plugin-path": str(tmp_path), "plugin-config-path": str(tmp_path)}
    file.write_text(json.dumps({"nri-opts": options}))
    with running_engine(f"--config-file={file}") as engine, socket.socket(socket.AF_UNIX) as sock:

        def printed(*options: str) -> str:
            done = engine.cli("run", "-lfirst=set", *options, "busybox", "sh", "-c", "echo $SAYS /giv*", check=False)
            return done.stdout + done.stderr

        def reload(more: dict[str, object]) -> None:
            before = engine.log.read_text().count("SIGHUP:")
            file.write_text(json.dumps({"nri-opts": options | more}))
            engine.process.send_signal(signal.SIGHUP)
            engine.wait_for(lambda: engine.log.read_text().count("SIGHUP:") > before, 60)

        assert ["plugin-path", str(tmp_path)] in engine.json("/info")["NRI"]["Info"]
        reload({"socket-path": "/dev/null/impossible"})
        assert printed("--name=early") == "configured /given\n"
        reload({"socket-path": f"{engine.root}/nri.sock"})
        sock.connect(f"{engine.root}/nri.sock")
        threading.Thread(target=serve, args=(sock, "20", "second", existing), daemon=True).start()
        engine.wait_for(lambda: existing == ["/early"])
        reload({"socket-path": f"{engine.root}/nri.sock"})
        for order, message in (
            ("replace", "second /given"),
            ("set", "20-second: 10-first has set SAYS already"),
            ("args", "unsupported container adjustments: args"),
            ("reject", "not here"),
            ("garbage", "no answer"),
            ("replace", "no answer"),
        ):
            assert message in printed(f"-lsecond={order}")
        with socket.socket(socket.AF_UNIX) as again:
            again.connect(f"{engine.root}/nri.sock")
            serving = threading.Thread(target=serve, args=(again, "20", "second", []), daemon=True)
            serving.start()
            engine.wait_for(lambda: "configured /given" in printed(), 60)
            reload({"enable": False})
            serving.join()
        assert (printed(), "NRI" in engine.json("/info")) == ("/giv*\n", False)


@pytest.mark.slow
def test_damaged_answers_fail_only_their_request() -> None:
    adjustment_sent = pb.Adjustment(
        env=(pb.Variable(key="A", value="b"),), mounts=(pb.Mount(destination="/x", options=("ro",)),)
    )
    frame = ttrpc.framed(
        1, 1, ttrpc.RESPONSE, ttrpc_pb2.Response(payload=encode(pb.Created(adjustment=adjustment_sent)))
    )
    chance, container = (
        random.Random(1),
        NriContainer(container_id="1", name="", labels={}, annotations={}, args=(), env=()),
    )
    for _ in range(3000):
        damaged = bytes(chance.randrange(256) if chance.random() < 0.05 else byte for byte in frame)
        with contextlib.suppress(DriverError):
            for _, _, body in ttrpc.Frames().feed(damaged):
                Adjustments(container).add(
                    pb.Plugin(), ttrpc.read(ttrpc.read(body, ttrpc_pb2.Response).payload, pb.Created)
                )
