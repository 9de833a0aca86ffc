"""Runs BuildKit's own tests against the engine, as root.

    unshare -n .venv/bin/python -m scripts.buildkit_suite PROGRAM 'TestIntegration/slice=1-3/.*/worker=dockerd$'

PROGRAM is made in moby/buildkit by `go test -c ./frontend/dockerfile` or `./client`, and has `buildctl` beside it. Each
test starts an engine under the name `dockerd`. The worker `dockerd-containerd` also tests outputs, platforms and
attestations. With FRONTEND_GATEWAY_ONLY=local:FILE the tests run BuildKit's frontend as an image. All base images are
made of a static busybox, so tests that need a package manager or a known digest fail, also with dockerd.
"""

import contextlib
import io
import os
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.support.images import TestImage, add, busybox_layer, image_of
from tests.support.servers.registry import running_registry, tool

IMAGES = (
    "library/busybox:latest library/busybox:stable library/busybox:stable-musl library/alpine:latest "
    "amd64/debian:bullseye-20230109-slim tonistiigi/hellofs:latest cpuguy83/buildkit-foreign:latest"
).split()
ADDUSER = b"""#!/bin/sh
n=$((996 + $(wc -l < /etc/passwd)))
echo "$2:x:$n:$n::/home/$2:/bin/sh" >> /etc/passwd && echo "$2:x:$n:" >> /etc/group
"""
DOCKERD = '#!/bin/sh\ncd {root} && exec {python} -m engine "$@"\n'


def main(program: Path, pattern: str) -> int:
    if any(name.startswith(("en", "eth", "wl", "docker")) for _, name in socket.if_nameindex()):
        sys.exit("run it in a network namespace of its own: unshare -n")
    subprocess.run((tool("ip"), "link", "set", "lo", "up"), check=True)
    with tempfile.TemporaryDirectory(prefix="bk", ignore_cleanup_errors=True) as folder:
        work = Path(folder)
        with running_registry(work / "mirror") as registry:
            for name, _, tag in (image.partition(":") for image in IMAGES):
                registry.push(name, tag, _look_alike(is_alpine="alpine" in name))
            registry.push("tonistiigi/test", "nolayers", image_of())
        (work / "registry").symlink_to(tool("docker-registry"))
        (work / "dockerd").write_text(DOCKERD.format(root=Path(__file__).parents[1], python=sys.executable))
        (work / "dockerd").chmod(0o755)
        environment = os.environ | {
            "PATH": f"{work}:{program.parent}:{os.environ['PATH']}",
            "TMPDIR": folder,
            "TEST_DOCKERD": "1",
            "BUILDKIT_REGISTRY_MIRROR_DIR": str(work / "mirror"),
        }
        command = (program, "-test.v", "-test.parallel=1", f"-test.run={pattern}")
        try:
            return subprocess.run(command, env=environment, cwd=work, check=False).returncode
        finally:
            _end_processes(folder)


def _look_alike(*, is_alpine: bool) -> TestImage:
    """Debian's busybox lacks `adduser`, and the image of our tests lacks the usual users."""
    users = {"root": 0, "daemon": 1, "bin": 2, "nobody": 65534}
    files = {
        "etc/passwd": "".join(f"{name}:x:{n}:{n}::/{name}:/bin/sh\n" for name, n in users.items()),
        "etc/group": "".join(f"{name}:x:{n}:\n" for name, n in users.items()) + "wheel:x:10:root\n",
        "etc/alpine-release": "3.20.0\n",
    }
    layer = io.BytesIO()
    with tarfile.open(fileobj=io.BytesIO(busybox_layer())) as busybox, tarfile.open(fileobj=layer, mode="w") as tar:
        for entry in busybox:
            if entry.name not in files:
                tar.addfile(entry, busybox.extractfile(entry) if entry.isreg() else None)
        for name, text in files.items():
            add(tar, name, text.encode())
        add(tar, "bin/adduser", ADDUSER, 0o755)
        if is_alpine:
            add(tar, "sbin/apk", b"#!/bin/sh\necho there are no packages >&2; exit 1\n", 0o755)
    return image_of(layer.getvalue())


def _end_processes(folder: str) -> None:
    """End the supervisors, which outlive their engines."""
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if f"{folder}/".encode() in path.read_bytes():
                os.kill(int(path.parent.name), signal.SIGKILL)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).resolve(), sys.argv[2]))
