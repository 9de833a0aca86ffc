"""AppArmor: detects it, and writes and loads the profile `docker-default`.

The runtime applies profiles by name, this one or a user's. The rules have the same effect as moby's template (moby
profiles/apparmor/template.go): they forbid what root in a container must not do, even if another protection has a gap.
"""

import os
import subprocess
from pathlib import Path

import trio

from engine.aggregates.values.container.security import APPARMOR_DEFAULT
from engine.drivers.linux.host import listing
from engine.drivers.linux.supervisor.kernel import UNPRIVILEGED
from engine.lib.errors import DriverError

PARSERS = ("sbin/apparmor_parser", "usr/sbin/apparmor_parser")
ABI = "/etc/apparmor.d/abi/3.0"
POLICY = "/sys/kernel/security/apparmor/policy/profiles"


def parser_of(root: Path = Path("/")) -> str:
    """Return the program that loads profiles; "" if it is missing or the kernel has no AppArmor.

    The engine then works without AppArmor, as dockerd does.
    """
    if not is_enabled(root):
        return ""
    return next((str(root / path) for path in PARSERS if os.access(root / path, os.X_OK)), "")


def is_enabled(root: Path = Path("/")) -> bool:
    """Whether the kernel has AppArmor, it is enabled, and this process may manage profiles."""
    try:
        on = (root / "sys/module/apparmor/parameters/enabled").read_text().strip() == "Y"
        if UNPRIVILEGED:  # It needs a namespace of profiles, as LXC gives to a guest. Otherwise the list is refused.
            (root / "sys/kernel/security/apparmor/profiles").read_bytes()
    except OSError:
        return False
    return on and (root / "sys/kernel/security/apparmor").is_dir()


class AppArmor:
    """Loads the default profile with the program that `parser_of` has found."""

    def __init__(self, parser: str) -> None:
        self._parser = parser
        self._loading = trio.Lock()
        self._has_loaded = False

    async def ensure_default(self) -> None:
        """Load the profile at the first use, and later if it is missing.

        At first the kernel may have the profile of another engine, or of dockerd. An update of the host's policy can
        remove it at any time.
        """
        async with self._loading:
            if not self._has_loaded or not is_loaded(APPARMOR_DEFAULT):
                await self.load_default()
                self._has_loaded = True

    async def load_default(self) -> None:
        """Load the profile, replacing an older one with this name. Raises DriverError."""
        try:
            result = await trio.run_process(
                [self._parser, "--replace", "--skip-cache"],
                stdin=profile(own_label()).encode(),
                capture_stdout=True,
                stderr=subprocess.STDOUT,
                check=False,
            )
            reason = result.stdout.decode(errors="replace").strip() if result.returncode else ""
        except OSError as error:
            reason = str(error)
        if reason:
            raise DriverError(
                "apparmor",
                f"AppArmor enabled on system but the {APPARMOR_DEFAULT} profile could not be loaded: {reason}",
            )


def is_loaded(name: str, policy: str = POLICY) -> bool:
    """Whether the kernel has a profile. Its folders are named by the profile and a number."""
    try:
        return any(entry.rpartition(".")[0] == name for entry in listing.read_each(policy, os.path.basename))
    except OSError:
        return False


def own_label() -> str:
    """Return the profile that confines the engine itself, usually `unconfined`."""
    try:
        with open("/proc/self/attr/current") as file:
            return file.read().strip("\n\0").rpartition(" (")[0] or "unconfined"
    except OSError:
        return "unconfined"


def profile(engine_label: str, *, abi: bool | None = None) -> str:
    """Return the text of the profile.

    Args:
        engine_label: Containers accept signals from this profile.
        abi: Whether the host has AppArmor's ABI 3.0, which is then requested, because in later versions `network` does
            not include unix sockets. None to look it up.
    """
    if abi is None:
        abi = os.path.exists(ABI)
    header = "abi <abi/3.0>,\n" if abi else ""
    return header + _TEMPLATE.format(name=APPARMOR_DEFAULT, engine_label=engine_label)


_TEMPLATE = """#include <tunables/global>

profile {name} flags=(attach_disconnected,mediate_deleted) {{
  #include <abstractions/base>

  # Everything that the other layers (capabilities, namespaces, seccomp) let through is let through here ...
  capability,
  file,
  network,
  umount,

  # ... but the kernel's crypto sockets, whose faults have made users root,
  deny network alg,
  # sockets to the hypervisor, and obsolete families (seccomp cannot see the family in a socketcall),
  deny network vsock,
  deny network appletalk,
  deny network atmsvc,
  deny network ax25,
  deny network caif,
  deny network econet,
  deny network ipx,
  deny network irda,
  deny network isdn,
  deny network netrom,
  deny network rose,
  deny network wanpipe,

  # ... signals from outside and within, and tracing within,
  signal (receive) peer=unconfined,
  signal (receive) peer=runc,
  signal (receive) peer=crun,
  signal (receive) peer="{engine_label}",
  signal (send,receive) peer={name},
  ptrace (trace,read,tracedby,readby) peer={name},
  # also under the stacked label that recent kernels of Ubuntu give to a container's processes,
  signal (send,receive) peer="{name}//&unconfined",
  ptrace (trace,read,tracedby,readby) peer="{name}//&unconfined",

  # ... but no mounts,
  deny mount,

  # no writing below /proc outside of the processes' own folders and the few sysctls that are namespaced,
  deny @{{PROC}}/* w,
  deny @{{PROC}}/{{[^1-9/],[^1-9/][^0-9/],[^1-9s/][^0-9y/][^0-9s/],[^1-9/][^0-9/][^0-9/][^0-9/]*}}/** w,
  deny @{{PROC}}/sys/[^k]** w,
  deny @{{PROC}}/sys/kernel/{{?,??,[^s][^h][^m]**}} w,
  deny @{{PROC}}/sysrq-trigger rwklx,
  deny @{{PROC}}/kcore rwklx,

  # no writing below /sys outside of /sys/fs/cgroup, and no reading of firmware, power and policy.
  deny /sys/[^f]*/** wklx,
  deny /sys/f[^s]*/** wklx,
  deny /sys/fs/[^c]*/** wklx,
  deny /sys/fs/c[^g]*/** wklx,
  deny /sys/fs/cg[^r]*/** wklx,
  deny /sys/firmware/** rwklx,
  deny /sys/devices/virtual/powercap/** rwklx,
  deny /sys/kernel/security/** rwklx,
}}
"""
