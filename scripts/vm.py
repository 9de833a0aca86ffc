"""Run a command as root in a new virtual machine with Debian 13: systemd, cgroup v2, AppArmor and all kernel modules.

The guest shares the current folder at the same path, has no network, and is discarded afterwards. The first run
installs QEMU and mmdebstrap and builds an image in ~/.cache/ishmael-vm, which takes some minutes. Later runs resume a
saved guest within seconds. It needs root and an x86-64 machine.

The processor is emulated, which works everywhere but is several times slower. Where KVM works, set
VM_ACCELERATOR="-accel kvm -cpu host". VM_MIRROR names a Debian mirror, if that of the machine is not to be used.

With VM_ARCHITECTURE=arm64, the guest has the processor of a Raspberry Pi 5 and its pages of 16 KiB. Building that image
needs Linux 6.7 or later.
"""

import argparse
import contextlib
import fcntl
import hashlib
import json
import os
import platform
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple


class Architecture(NamedTuple):
    """What differs between the guests.

    Attributes:
        machine: QEMU's name for the architecture.
        qemu_package: The Debian package with that emulator.
        board: The value of `-machine`.
        processor: The value of `-cpu`.
        console: The guest's serial device.
        packages: The kernel, and the programs that the guest cannot borrow from an x86-64 host.
    """

    machine: str
    qemu_package: str
    board: str
    processor: str
    console: str
    packages: str


ARCHITECTURES = {
    "amd64": Architecture(
        "x86_64",
        "qemu-system-x86",
        "pc",
        "qemu64,+ssse3,+sse4.1,+sse4.2,+popcnt,+aes,+pclmulqdq",
        "ttyS0",
        "linux-image-amd64",
    ),
    "arm64": Architecture(
        "aarch64",
        "qemu-system-arm",
        "virt",
        "cortex-a76",
        "ttyAMA0",
        "linux-image-arm64-16k netbase tini runc docker-cli docker-compose docker-buildx docker-registry",
    ),
}
"""By Debian's names."""
ARCHITECTURE = os.environ.get("VM_ARCHITECTURE") or "amd64"
GUEST = ARCHITECTURES[ARCHITECTURE]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "ishmael-vm"
IMAGE = CACHE / ARCHITECTURE
BUILD_LOG = CACHE / "build.log"
QEMU = f"qemu-system-{GUEST.machine}"
EMULATION = f"-accel tcg,thread=multi,tb-size=1024 -cpu {GUEST.processor}"
MACHINE = f"""{os.environ.get("VM_ACCELERATOR", EMULATION)} -machine {GUEST.board} -m 4096 -smp 2
    -nodefaults -no-user-config -display none -no-reboot
    -device virtio-blk-pci,drive=disk -device virtio-rng-pci
    -netdev user,id=net,restrict=on -device virtio-net-pci,netdev=net,romfile=
    -device virtio-serial-pci -device virtserialport,chardev=agent,name=agent
    -device virtio-9p-pci,fsdev=host,mount_tag=host""".split()
KERNEL_ARGUMENTS = (
    f"root=/dev/vda rw console={GUEST.console} quiet panic=-1 net.ifnames=0 mitigations=off "
    "systemd.default_timeout_start_sec=900"  # On a busy machine, units need more than the usual 90 s.
)
DISK_BYTES = 16 << 30
BOOT_S = 3600
TIMED_OUT, GUEST_FAILED = 124, 125
"""Exit statuses, as those of timeout(1)."""

PACKAGES = f"""systemd-sysv dbus udev kmod libpam-systemd polkitd apparmor procps psmisc iproute2 iputils-ping nftables
    iptables ipset ipvsadm conntrack ethtool xfsprogs e2fsprogs busybox-static ca-certificates curl strace python3
    python3-venv python3-pip libffi8 libsqlite3-0 libreadline8t64 initramfs-tools zstd {GUEST.packages}""".split()
SMALL_INITRD = r"""mkdir -p "$1/etc/initramfs-tools/conf.d"
echo MODULES=list >"$1/etc/initramfs-tools/conf.d/list"
printf '%s\n' virtio_pci virtio_blk ext4 >"$1/etc/initramfs-tools/modules"
"""
AGENT = """#!/bin/sh
# The last unit of the boot: wait for the host, mount its folder, run its command, and power off.
mkdir -p /run/host
systemctl is-system-running --wait
udevadm settle  # A 9p channel that was saved while it was being probed cannot be mounted.
modprobe -a 9p 9pnet_virtio
exec 3<>/dev/virtio-ports/agent
echo ready >&3
until read -r word <&3 && [ "$word" = go ]; do sleep 0.1; done
until mount -t 9p -o trans=virtio,version=9p2000.L,msize=512000,cache=mmap host /run/host; do sleep 0.2; done
sh /run/host/command </dev/null >&3 2>&1
echo $? >/run/host/status
sync -f /run/host
echo o >/proc/sysrq-trigger
sleep 60
"""
AGENT_UNIT = """[Unit]
After=multi-user.target
[Service]
ExecStart=/bin/sh /opt/agent
StandardOutput=journal+console
StandardError=journal+console
LimitNOFILE=524288
TasksMax=infinity
Delegate=yes
[Install]
WantedBy=multi-user.target
"""
UNIT_PRESETS = """enable agent.service
enable systemd-networkd.service
disable *.timer
disable docker-registry.service
disable ipvsadm.service
disable systemd-networkd-wait-online.service
"""
GUEST_FILES = {
    "opt/agent": AGENT,
    "etc/systemd/system/agent.service": AGENT_UNIT,
    "etc/systemd/system-preset/00-guest.preset": UNIT_PRESETS,
    "etc/systemd/network/eth0.network": "[Match]\nName=eth0\n[Network]\nAddress=10.0.2.15/24\nGateway=10.0.2.2\n",
    "etc/hostname": "guest\n",
    "etc/hosts": "127.0.0.1 localhost\n127.0.1.1 guest\n::1 localhost\n",
    "etc/resolv.conf": "nameserver 10.0.2.3\n",
    "etc/fstab": "/dev/vda / ext4 rw,noatime 0 0\n",
}
GUEST_ENVIRONMENT = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root USER=root TERM=dumb"
ARM64_HANDLER = (
    r":arm64:M::\x7fELF\x02\x01\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x02\x00\xb7\x00"
    r":\xff\xff\xff\xff\xff\xff\xff\x00\xff\xff\xff\xff\xff\xff\xff\xff\xfe\xff\xff\xff:{}:F"
)
"""Makes the kernel run programs for arm64 with an emulator (Documentation/admin-guide/binfmt-misc.rst)."""


class GuestError(Exception):
    """The image could not be built, or the guest ended without an exit status."""


class Guest:
    """A running QEMU.

    Args:
        folder: Has QEMU's sockets, and in `share` what the guest sees as /run/host.
    """

    def __init__(self, process: subprocess.Popen[bytes], folder: Path, timeout_s: float) -> None:
        self._process = process
        self._share = folder / "share"
        self._deadline = time.monotonic() + timeout_s
        self._agent = self._connect(folder / "agent")
        self._monitor = self._connect(folder / "monitor").makefile("rw")
        self._monitor.readline()  # the greeting
        self._ask("qmp_capabilities")

    def wait_for_boot(self) -> None:
        received = b""
        while b"ready" not in received:
            chunk = self._receive()
            if not chunk:
                raise GuestError("the boot failed")
            received += chunk

    def save(self, path: Path) -> None:
        """Write the state of memory and devices to a file."""
        self._ask("migrate-set-parameters", **{"max-bandwidth": 10 << 30})
        self._ask("migrate", uri=f"exec:cat >{shlex.quote(str(path))}")
        self._wait_for_status("query-migrate", "completed")

    def run(self, command: list[str]) -> int:
        """Run a command in the current folder, copy its output, and return its exit status. The guest then ends."""
        self._wait_for_status("query-status", "running")  # A byte that is sent earlier can lose its interrupt.
        folder = shlex.quote(str(Path.cwd()))
        # A saved guest has an old clock and repeats its random numbers. The ioctl is RNDRESEEDCRNG.
        (self._share / "command").write_text(f"""set -e
            date -s @{time.time():.3f} >/dev/null
            echo {secrets.token_hex(64)} >/dev/urandom
            perl -e 'open F, "/dev/urandom"; ioctl F, 0x5207, 0'
            mkdir -p {folder}
            mount --bind /run/host/folder {folder}
            exec env -i -C {folder} {GUEST_ENVIRONMENT} LANG=C.UTF-8 {shlex.join(command)}
        """)
        self._agent.sendall(b"go\n")
        while output := self._receive():
            sys.stdout.buffer.write(output)
            sys.stdout.buffer.flush()
        self._process.wait(60)
        return int((self._share / "status").read_text())

    def _connect(self, path: Path) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        while connection.connect_ex(str(path)):
            if self._process.poll() is not None:
                raise GuestError(f"QEMU exited with status {self._process.returncode}")
            time.sleep(0.02)
        return connection

    def _receive(self) -> bytes:
        self._agent.settimeout(max(0.01, self._deadline - time.monotonic()))
        try:
            return self._agent.recv(65536)
        except ConnectionResetError:
            return b""

    def _ask(self, command: str, **arguments: object) -> dict[str, object]:
        """Send a command of the QEMU Machine Protocol, and return its result."""
        print(json.dumps({"execute": command, "arguments": arguments}), file=self._monitor, flush=True)
        while "return" not in (answer := json.loads(self._monitor.readline())):
            if "error" in answer:
                raise GuestError(f"{command}: {answer['error']['desc']}")
        return answer["return"]

    def _wait_for_status(self, query: str, wanted: str) -> None:
        while (status := self._ask(query)["status"]) != wanted:
            if status in ("failed", "cancelled", "internal-error"):
                raise GuestError(f"{query}: {status}")
            time.sleep(0.05)


@contextlib.contextmanager
def running_guest(drive: str, *options: str, kernel_arguments: str = "", timeout_s: float = BOOT_S) -> Iterator[Guest]:
    """Run QEMU during the block.

    Args:
        drive: The file, format and further options of its disk, as in `-drive`.
        *options: Further options of QEMU.
        kernel_arguments: Additions to the kernel's command line.
        timeout_s: After this time, the guest's methods raise TimeoutError.
    """
    with tempfile.TemporaryDirectory(prefix="ishmael-vm-") as name:
        folder = Path(name)
        (folder / "share/folder").mkdir(parents=True)
        # The current folder is mounted only in QEMU's namespace, so deleting the temporary folder cannot reach it.
        command = [
            "setpriv", "--pdeathsig", "KILL", "unshare", "--mount", "--propagation", "private",
            "sh", "-ec", 'mount --bind . "$0"; exec "$@"', f"{folder}/share/folder",
            QEMU, *MACHINE, *options, "-kernel", f"{IMAGE}/vmlinuz", "-initrd", f"{IMAGE}/initrd.img",
            "-append", f"{KERNEL_ARGUMENTS} {kernel_arguments}", "-serial", f"file:{folder}/console.log",
            "-drive", f"{drive},if=none,id=disk,cache=unsafe",
            "-chardev", f"socket,id=agent,path={folder}/agent,server=on,wait=on",
            "-qmp", f"unix:{folder}/monitor,server=on,wait=off",
            "-fsdev", f"local,id=host,path={folder}/share,security_model=passthrough,multidevs=remap",
        ]  # fmt: skip
        with (folder / "qemu.log").open("wb") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=log)
        try:
            yield Guest(process, folder, timeout_s)
        except TimeoutError:
            raise
        except (GuestError, OSError, ValueError, subprocess.TimeoutExpired) as error:
            logs = "\n".join(tail(path) for path in folder.glob("*.log"))
            raise GuestError(f"the guest ended without an exit status: {error}\n{logs}") from error
        finally:
            process.kill()
            process.wait()


def tail(path: Path) -> str:
    return "\n".join(path.read_text(errors="replace").splitlines()[-30:])


def say(message: str) -> None:
    print(f"vm: {message}", file=sys.stderr, flush=True)


def build_step(*command: str | Path) -> None:
    with BUILD_LOG.open("ab") as log:
        if subprocess.call(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log):
            raise GuestError(f"{command[0]} failed:\n{tail(BUILD_LOG)}")


def emulated_build_step(*command: str | Path) -> None:
    """Run a step that starts programs of the guest, such as the scripts of its packages.

    For arm64 it runs in a user namespace with the machine's ids, which has a `binfmt_misc` of its own. So the emulator
    is not registered for the whole machine.
    """
    if ARCHITECTURE == "amd64":
        return build_step(*command)
    register = 'mount -t binfmt_misc none /proc/sys/fs/binfmt_misc; printf %s "$0" >/proc/sys/fs/binfmt_misc/register'
    with subprocess.Popen(
        ["unshare", "--user", "sh", "-c", "echo; read _"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{holder.pid}/{name}").write_text("0 0 65536")
        return build_step(
            "nsenter", "--user", "--target", str(holder.pid), "unshare", "--mount", "--pid", "--fork", "--mount-proc",
            "sh", "-ec", f'{register}; exec "$@"', ARM64_HANDLER.format(fetch_user_emulator()), *command,
        )  # fmt: skip


def fetch_user_emulator() -> Path:
    """Return QEMU's static emulator for single programs. Installing its package would register it."""
    program = CACHE / "qemu-user/usr/bin/qemu-aarch64"
    for package, path in (("qemu-user-static", program.with_name("qemu-aarch64-static")), ("qemu-user", program)):
        if not path.is_symlink() and not path.exists():  # Since Debian 13, the first has only links to the second.
            with tempfile.TemporaryDirectory() as folder:
                build_step("env", "-C", folder, "apt-get", "-o", "APT::Sandbox::User=root", "download", package)
                build_step("dpkg-deb", "-x", next(Path(folder).iterdir()), CACHE / "qemu-user")
        if path.exists():
            return path
    raise GuestError("the packages of QEMU have no emulator for arm64")


def find_mirror() -> str | None:
    """Return the Debian mirror to use, or None on another distribution."""
    query = ["apt-get", "indextargets", "--format", "$(CODENAME) $(REPO_URI)", "Created-By: Packages", "Origin: Debian"]
    releases = (line.split() for line in subprocess.check_output(query, text=True).splitlines())
    return os.environ.get("VM_MIRROR") or next((uri for codename, uri in releases if "-" not in codename), None)


def install_backported_qemu(mirror: str) -> None:
    """Install QEMU 10 on Debian 12. Its guests start programs 1.7 times as fast as those of QEMU 7.2."""
    with tempfile.TemporaryDirectory() as lists:
        sources = Path(lists, "sources.list")
        sources.write_text("".join(f"deb {mirror} bookworm{suite} main\n" for suite in ("", "-updates", "-backports")))
        Path(lists, "lists/partial").mkdir(parents=True)
        apt = [
            "env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-yq", "--no-install-recommends",
            "-o", f"Dir::Etc::SourceList={sources}", "-o", "Dir::Etc::SourceParts=-",
            "-o", f"Dir::State::Lists={lists}/lists", "-o", "DPkg::Lock::Timeout=600",
        ]  # fmt: skip
        build_step(*apt, "update")
        build_step(*apt, "install", "-t", "bookworm-backports", GUEST.qemu_package, "qemu-utils")


def install_tools() -> None:
    is_debian_12 = platform.freedesktop_os_release().get("VERSION_CODENAME") == "bookworm"
    if is_debian_12 and not shutil.which(QEMU) and (mirror := find_mirror()):
        say("installing QEMU from Debian's backports")
        try:
            install_backported_qemu(mirror)
        except GuestError:
            say(f"that failed (see {BUILD_LOG}); installing the older QEMU of Debian 12")
    installer = Path(__file__).with_name("install-packages.sh")
    build_step(installer, GUEST.qemu_package, "qemu-utils", "mmdebstrap", "debian-archive-keyring")


def build_disk() -> None:
    """Install Debian into `disk.img`, and put its kernel beside it."""
    root = IMAGE / "root"
    mirror = find_mirror()
    emulated_build_step(
        "mmdebstrap", "--mode=root", "--variant=minbase", "--aptopt=Acquire::Retries 5",
        f"--architectures={ARCHITECTURE}", "--skip=check/qemu",
        *(f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in ("man", "doc", "locale")),
        f"--include={','.join(PACKAGES)}", f"--essential-hook={SMALL_INITRD}", "trixie", root,
        *([mirror] if mirror else []),
    )  # fmt: skip
    for name, text in {**GUEST_FILES, "etc/machine-id": secrets.token_hex(16) + "\n"}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).unlink(missing_ok=True)
        (root / name).write_text(text)
    emulated_build_step("chroot", root, "systemctl", "preset-all")
    emulated_build_step("chroot", root, "systemctl", "mask", "serial-getty@.service", "getty@.service")
    for name in ("vmlinuz", "initrd.img"):
        shutil.copy(root / name, IMAGE / name)
    with (IMAGE / "disk.img").open("wb") as disk:
        disk.truncate(DISK_BYTES)
    build_step("mkfs.ext4", "-qF", "-m0", "-O", "^has_journal", "-d", root, IMAGE / "disk.img")
    shutil.rmtree(root)


def build_image() -> None:
    shutil.rmtree(IMAGE, ignore_errors=True)
    IMAGE.mkdir()
    say(f"installing Debian 13 into {IMAGE} (some minutes, once)")
    build_disk()
    say("booting it for the first time")
    with running_guest(f"file={IMAGE}/disk.img,format=raw") as guest:
        guest.wait_for_boot()
        guest.run(["sh", "-c", "sync; echo u >/proc/sysrq-trigger; sleep 2"])
    say("booting it again, to save its state")
    build_step("qemu-img", "create", "-q", "-f", "qcow2", "-b", "disk.img", "-F", "raw", IMAGE / "saved.qcow2")
    with running_guest(f"file={IMAGE}/saved.qcow2,format=qcow2") as guest:
        guest.wait_for_boot()
        guest.save(IMAGE / "state")


def ensure_image() -> None:
    """Build the image, unless there is one with these contents that this QEMU can resume."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        install_tools()
        recipe = (subprocess.check_output([QEMU, "--version"]), MACHINE, KERNEL_ARGUMENTS, PACKAGES, GUEST_FILES)
        stamp = IMAGE / f"built-{hashlib.sha256(repr(recipe).encode()).hexdigest()[:16]}"
        if not stamp.exists():
            build_image()
            stamp.touch()


def run(command: list[str], kernel_arguments: str | None, timeout_s: float) -> int:
    """Run a command in the saved guest, or with kernel arguments in one that boots. Return its exit status."""
    if kernel_arguments is None:
        resume = ("-incoming", f"exec:cat {shlex.quote(str(IMAGE))}/state")
        with running_guest(f"file={IMAGE}/saved.qcow2,format=qcow2,snapshot=on", *resume, timeout_s=timeout_s) as guest:
            return guest.run(command)
    drive = f"file={IMAGE}/disk.img,format=raw,snapshot=on"
    with running_guest(drive, kernel_arguments=kernel_arguments, timeout_s=timeout_s) as guest:
        guest.wait_for_boot()
        return guest.run(command)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--timeout", type=float, default=600, metavar="SECONDS", help="default: %(default)s")
    parser.add_argument("--boot", metavar="ARGUMENTS", help="boot with these kernel arguments instead of resuming")
    parser.add_argument("command", nargs="+")
    options = parser.parse_args()
    if os.geteuid() != 0 or platform.machine() != "x86_64":
        parser.error("this needs root and an x86-64 machine")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        ensure_image()
        return run(options.command, options.boot, options.timeout)
    except TimeoutError:
        say("the guest did not finish in time")
        return TIMED_OUT
    except GuestError as error:
        say(str(error))
        return GUEST_FAILED


if __name__ == "__main__":
    sys.exit(main())
