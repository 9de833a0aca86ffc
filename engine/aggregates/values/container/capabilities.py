"""Linux capabilities by name, in the kernel's order (capabilities(7)), and how users spell them."""

from collections.abc import Iterable

from engine.lib.errors import Reason, Rejected

ALL = tuple(
    f"CAP_{name}"
    for name in (
        "CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP LINUX_IMMUTABLE NET_BIND_SERVICE "
        "NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO SYS_CHROOT SYS_PTRACE SYS_PACCT "
        "SYS_ADMIN SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE AUDIT_WRITE AUDIT_CONTROL "
        "SETFCAP MAC_OVERRIDE MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ PERFMON BPF CHECKPOINT_RESTORE"
    ).split()
)

DEFAULT = tuple(
    f"CAP_{name}"
    for name in (
        "CHOWN DAC_OVERRIDE FSETID FOWNER MKNOD NET_RAW SETGID SETUID SETFCAP SETPCAP NET_BIND_SERVICE SYS_CHROOT KILL "
        "AUDIT_WRITE"
    ).split()
)
"""The capabilities of a container by default."""


def missing_from(mask: int) -> frozenset[str]:
    """Return the names of the Linux capabilities that a bit mask lacks. Bit 0 stands for `CAP_CHOWN`."""
    return frozenset(name for bit, name in enumerate(ALL) if not mask >> bit & 1)


def normalize(names: Iterable[str], option: str) -> tuple[str, ...]:
    """Convert `net_admin` to `CAP_NET_ADMIN`. `ALL` stays as it is.

    Args:
        names: The capabilities as the user wrote them.
        option: `CapAdd` or `CapDrop`, for the error message.

    Raises:
        Rejected: INVALID for an unknown capability.
    """
    valid_names = set(ALL)
    normalized: list[str] = []
    for name in names:
        upper = name.upper()
        if upper == "ALL":
            normalized.append(upper)
            continue
        full_name = upper if upper.startswith("CAP_") else f"CAP_{upper}"
        if full_name not in valid_names:
            raise Rejected(Reason.INVALID, f'invalid {option}: unknown capability: "{full_name}"')
        normalized.append(full_name)
    return tuple(normalized)
