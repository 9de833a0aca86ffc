"""Containers that an external OCI runtime (runc, crun) runs: its command line, its bundle, its leftovers.

Owns: the bundle in `<exec-root>/bundles/<id>`, and the helper process that executes the runtime in its own mount
namespace. There it mounts the overlay and binds the network namespace, so that neither is visible on the host. After
the runtime has exited, the processes become children of the supervisor, which is a subreaper.
"""

import array
import os
import resource
import socket

from .. import clone, kernel
from ..init import pre_exec, rootfs
from ..init.child import Settings, Stdio, install_stdio

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import NoReturn

    from ..protocol.plans import CheckpointPlan, ExternalRuntimePlan

_SAVE = 'to=$1; shift; umask 077; mkdir -p "${0%/*}" && mkdir "$0" && "$@" &&'
_SAVE += ' sync -f "$0" && mv -T "$0" "$to" && sync -f "$to"'
"""Runs a command that writes into the draft folder `$0`, syncs that, and renames it to `$1`.

It is one child process, so that the supervisor does not wait for the disk.
"""


class Bundle:
    """The paths and command lines of one container under an external runtime."""

    def __init__(self, exec_root: str, container_id: str, runtime: str, flags: list[str]) -> None:
        self.runtime = runtime
        self.flags = flags
        self.container_id = container_id
        self.path = f"{exec_root}/bundles/{container_id}"
        self.state_dir = f"{exec_root}/{os.path.basename(runtime)}"

    def write(self, config: bytes) -> None:
        """Create the bundle again, without files of an earlier run."""
        self.remove()
        os.makedirs(self.path + "/rootfs", 0o700)
        os.makedirs(self.state_dir, 0o700, exist_ok=True)
        for name, data in (("config.json", config), ("netns", b""), ("criu.conf", b"network-lock nftables\n")):
            with open(f"{self.path}/{name}", "wb") as file:
                file.write(data)

    def remove(self) -> None:
        for directory, folders, files in os.walk(self.path, topdown=False):
            for name in files:
                os.unlink(f"{directory}/{name}")
            for name in folders:
                os.rmdir(f"{directory}/{name}")
        if os.path.isdir(self.path):
            os.rmdir(self.path)

    def command(self, verb: str, tag: str, *options: str, terminal: bool = False) -> list[str]:
        """Return a command that creates a process. `tag` distinguishes the files of execs from those of the first."""
        files = ["--pid-file", f"{self.path}/{tag}.pid"]
        if terminal:
            files += ["--console-socket", f"{tag}.sock"]  # relative to the bundle, because socket paths must be short
        return [*self._base(tag), verb, *options, *files, self.container_id]

    def start_command(self) -> list[str]:
        """Return the command that lets a created container execute its program."""
        return [*self._base("init"), "start", self.container_id]

    def checkpoint_command(self, plan: CheckpointPlan) -> list[str]:
        options = self.criu_options(plan["draft"]) + ([] if plan["exits"] else ["--leave-running"])
        runtime = [*self._base("dump"), "checkpoint", *options, self.container_id]
        return ["/bin/sh", "-c", _SAVE, plan["draft"], plan["path"], *runtime]

    def criu_options(self, folder: str) -> list[str]:
        return ["--image-path", folder, "--work-path", self.path + "/criu", "--file-locks"]

    def criu_errors(self, verb: str) -> str:
        """Return the last errors of CRIU's `dump` or `restore`, and delete its log."""
        try:
            with open(f"{self.path}/criu/{verb}.log", "rb") as file:
                os.unlink(file.name)
                file.seek(max(0, file.seek(0, os.SEEK_END) - (1 << 20)))
                errors = [line[line.index(b"Error (") :] for line in file if b"Error (" in line]
        except OSError:
            return ""
        return b"".join(errors[-4:]).decode(errors="replace")

    def delete_command(self) -> list[str]:
        return [*self._base("delete"), "delete", "--force", self.container_id]

    def _base(self, tag: str) -> list[str]:
        log = ["--log", f"{self.path}/{tag}.log", "--log-format", "json"]
        return [self.runtime, *self.flags, "--root", self.state_dir, *log]

    def pid(self, tag: str) -> int:
        """Return the pid that the runtime wrote; 0 if it wrote none."""
        try:
            with open(f"{self.path}/{tag}.pid") as file:
                return max(0, int(file.read()))
        except OSError, ValueError:
            return 0

    def remove_files(self, tag: str) -> None:
        """Delete the files of an exec or a checkpoint. An exec's JSON contains its environment."""
        for path in (f"{self.path}/{tag}.{ending}" for ending in ("json", "pid", "log", "sock")):
            if os.path.exists(path):
                os.unlink(path)

    def read_log(self, tag: str) -> str:
        """Return the runtime's log (JSON lines), which the engine parses."""
        try:
            with open(f"{self.path}/{tag}.log") as file:
                return file.read(16384)
        except OSError:
            return ""

    def listen_for_console(self, tag: str) -> socket.socket:
        """Return a socket to which the runtime sends the master of the terminal.

        It is bound through the directory's descriptor, because AF_UNIX paths must be short.
        """
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        directory = os.open(self.path, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        listener.bind(f"/proc/self/fd/{directory}/{tag}.sock")
        os.close(directory)
        listener.listen(1)
        listener.setblocking(False)
        return listener


def receive_pty_master(listener: socket.socket) -> int:
    """Return the descriptor that the runtime sent before it exited; -1 if it sent none."""
    try:
        connection, _ = listener.accept()
    except BlockingIOError:
        return -1
    with connection:
        _, ancillary_data, _, _ = connection.recvmsg(4096, socket.CMSG_SPACE(4), socket.MSG_CMSG_CLOEXEC)
    fds = array.array("i")
    for _, _, payload in ancillary_data:
        fds.frombytes(payload[:4])
    return fds[0] if fds else -1


def fork_runtime(
    command: list[str],
    stdio: Stdio,
    settings: Settings,
    bundle: Bundle,
    plan: ExternalRuntimePlan | None,
    netns_fd: int,
) -> int:
    """Fork and execute the runtime, and return its pid. Only a start has a `plan`, whose overlay is mounted."""
    pid = clone.clone3(kernel.CLONE_NEWNS)
    if pid == 0:
        _child(command, stdio, settings, bundle, plan, netns_fd)
    return pid


def _child(
    command: list[str],
    stdio: Stdio,
    settings: Settings,
    bundle: Bundle,
    plan: ExternalRuntimePlan | None,
    netns_fd: int,
) -> NoReturn:
    try:
        pre_exec.restore_signals(settings.ignored_signals)
        kernel.mount(None, b"/", None, kernel.MS_SLAVE | kernel.MS_REC)
        if netns_fd >= 0:
            kernel.mount(rootfs.fd_path(netns_fd), os.fsencode(bundle.path + "/netns"), None, kernel.MS_BIND)
        if plan is not None:
            rootfs.mount_overlay(plan["rootfs"], os.fsencode(bundle.path + "/rootfs"))
            for source, folder in plan.get("borrowed_mounts", ()):
                os.mkdir(folder, 0o700)
                rootfs.attach(rootfs.clone_tree(os.fsencode(source), recursive=True), os.fsencode(folder))
            if plan["hidden_cgroup"]:
                # crun does not support a v1 host that also has a v2 mount
                kernel.umount(os.fsencode(plan["hidden_cgroup"]))
        for number, soft, hard in settings.limits:
            resource.setrlimit(number, (soft, hard))
        install_stdio((stdio.stdin, stdio.stdout, stdio.stderr))
        kernel.close_all_but({0, 1, 2})
        os.chdir(bundle.path)
        search = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        environment = {"PATH": search, "CRIU_CONFIG_FILE": bundle.path + "/criu.conf"}
        if kernel.UNPRIVILEGED:  # it finds the user's systemd there
            environment["XDG_RUNTIME_DIR"] = os.environ.get("XDG_RUNTIME_DIR", "")
        os.execve(command[0], command, environment)
    except OSError as error:
        message = (error.strerror or str(error)).lower().replace('"', "'")
        # The user's flags for the runtime come first, and may name another log.
        log_path = next(argument for argument in command if argument.startswith(bundle.path + "/"))
        with open(log_path, "a") as log:
            log.write('{"level":"error","msg":"' + f"{command[0]}: {message}" + '"}\n')
    finally:
        os._exit(127)
