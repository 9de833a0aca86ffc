"""Converts Docker's seccomp profiles to OCI `linux.seccomp`, selecting rules by architecture and capabilities.

Source: moby profiles/seccomp (the format, and the meaning of includes and excludes). Profiles with SCMP_ACT_NOTIFY are
refused, because this engine has no agent for notifications.
"""

import errno
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec

from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import json_matching

_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64", "armv7l": "arm", "s390x": "s390x", "ppc64le": "ppc64le"}
_NATIVE = {"x86_64": "SCMP_ARCH_X86_64", "aarch64": "SCMP_ARCH_AARCH64", "armv7l": "SCMP_ARCH_ARM"}
_NATIVE |= {"s390x": "SCMP_ARCH_S390X", "ppc64le": "SCMP_ARCH_PPC64LE", "riscv64": "SCMP_ARCH_RISCV64"}
_ALLOWING = ("SCMP_ACT_ALLOW", "SCMP_ACT_LOG")
_SYS_SOCKET = 1
_REFUSED_WHEN_NESTING = (
    "acct", "bpf", "clock_settime", "clock_settime64", "delete_module", "fanotify_init", "finit_module", "init_module",
    "ioperm", "iopl", "lookup_dcookie", "open_by_handle_at", "perf_event_open", "quotactl", "quotactl_fd",
    "settimeofday", "stime", "syslog",
)  # fmt: skip
"""Calls that Docker's profile allows for some capability, and that no engine in a container needs."""
NO_FILTER = (
    'The seccomp profile has neither "defaultAction" nor "syscalls", so no system call is filtered. '
    "Correct the profile, or use the value unconfined if you want no filter."
)


class _Argument(msgspec.Struct, rename="camel"):
    index: Annotated[int, msgspec.Meta(ge=0, le=5)]
    value: int
    op: str
    value_two: int = 0


class _Filter(msgspec.Struct, rename="camel"):
    caps: list[str] | None = None
    arches: list[str] | None = None
    min_kernel: str | None = None


class _Rule(msgspec.Struct, rename="camel"):
    action: str
    name: str = ""
    names: list[str] | None = None
    errno_ret: int | None = None
    args: list[_Argument] | None = None
    includes: _Filter | None = None
    excludes: _Filter | None = None


class _Architecture(msgspec.Struct, rename="camel"):
    architecture: str
    sub_architectures: list[str] | None = None


class _Profile(msgspec.Struct, rename="camel"):
    """The structure of a profile, which gives its keys their usual spelling. The JSON itself is passed on."""

    default_action: str = ""
    default_errno_ret: int | None = None
    architectures: list[str] | None = None
    arch_map: list[_Architecture] | None = None
    flags: list[str] | None = None
    syscalls: list[_Rule] | None = None


def load(text: bytes | str) -> Mapping[str, object] | None:
    """Parse a profile from JSON. Return None for an empty one, which means no filter, as in moby.

    Raises:
        Rejected: INVALID, with moby's message.
    """
    try:
        parsed = json_matching.parse(text)
        document = parsed and json_matching.fold(parsed, _Profile)
        profile = msgspec.convert(document, _Profile)
    except (msgspec.DecodeError, RecursionError) as error:
        raise _invalid(f"decoding seccomp profile failed: {error}") from error
    rules = profile.syscalls or []
    if not profile.default_action and not rules:
        return None
    if not profile.default_action:
        raise _invalid("decoding seccomp profile failed: no defaultAction")
    if profile.architectures and profile.arch_map:
        raise _invalid(
            "'architectures' and 'archMap' were specified in the seccomp profile, use either 'architectures' or "
            "'archMap'"
        )
    if any(rule.name and rule.names for rule in rules):
        raise _invalid("'name' and 'names' were specified in the seccomp profile, use either 'name' or 'names'")
    if any(not rule.name and not rule.names for rule in rules):
        raise _invalid("decoding seccomp profile failed: a rule names no system call")
    if "SCMP_ACT_NOTIFY" in (profile.default_action, *(rule.action for rule in rules)):
        raise Rejected(Reason.NOT_IMPLEMENTED, "seccomp: SCMP_ACT_NOTIFY is not implemented: there is no listener")
    for rule in rules:
        for condition in (rule.includes, rule.excludes):
            if condition is not None and condition.min_kernel:
                _version(condition.min_kernel)
    return dict(document)


def option_warnings(option: str) -> tuple[str, ...]:
    """Return a warning if the value of `--security-opt seccomp=` is a profile that gives no filter."""
    if not option or option in ("unconfined", "builtin"):
        return ()
    try:
        return (NO_FILTER,) if load(option) is None else ()
    except Rejected:
        return ()  # As in moby, the start fails with this error.


def _invalid(message: str) -> Rejected:
    return Rejected(Reason.INVALID, message)


def for_process(
    profile: Mapping[str, Any], capabilities: frozenset[str], machine: str, kernel: tuple[int, int]
) -> dict[str, Any]:
    """Return the rules that apply to a set of capabilities, a machine (uname -m) and a kernel version."""
    document: dict[str, object] = {"defaultAction": profile["defaultAction"]}
    if profile.get("defaultErrnoRet") is not None:
        document["defaultErrnoRet"] = profile["defaultErrnoRet"]
    document["architectures"] = _architectures(profile, machine)
    if profile.get("flags"):
        document["flags"] = list(profile["flags"])
    syscalls = []
    for rule in profile.get("syscalls") or ():
        if not _applies(rule, capabilities, _ARCHITECTURES.get(machine, machine), kernel):
            continue
        entry: dict[str, object] = {"names": rule.get("names") or [rule["name"]], "action": rule["action"]}
        if rule.get("errnoRet") is not None:
            entry["errnoRet"] = rule["errnoRet"]
        if rule.get("args"):
            entry["args"] = list(rule["args"])
        syscalls.append(entry)
    document["syscalls"] = syscalls
    return document


def for_nesting(profile: Mapping[str, Any]) -> dict[str, Any]:
    """Return a profile for a container that has all capabilities in a user namespace, and runs an engine or systemd.

    Keyrings have no namespace. Runtimes work without them if the kernel seems to have none, but fail on EPERM.
    """
    rules: list[dict[str, Any]] = [
        {"names": ["pivot_root"], "action": "SCMP_ACT_ALLOW"},
        {"names": ["add_key", "keyctl", "request_key"], "action": "SCMP_ACT_ERRNO", "errnoRet": errno.ENOSYS},
        {"names": list(_REFUSED_WHEN_NESTING), "action": "SCMP_ACT_ERRNO", "errnoRet": errno.EPERM},
    ]
    decided = {name for rule in rules for name in rule["names"]}
    for rule in profile.get("syscalls") or ():
        if names := [name for name in rule.get("names") or [rule["name"]] if name not in decided]:
            rules.append({**rule, "names": names})
    return {**profile, "syscalls": rules}


def without_socketcall_socket(seccomp: Mapping[str, Any]) -> dict[str, Any]:
    """Return the result of `for_process`, changed so that `socketcall` creates no socket.

    That call of i386 has its arguments in memory, where a filter cannot see the socket's family. Any program on x86-64
    can make it, and so gets the families that the profile refuses, such as AF_VSOCK, which no firewall filters.
    """

    def socketcall(operator: str) -> dict[str, object]:
        return {"names": ["socketcall"], "args": [{"index": 0, "op": operator, "value": _SYS_SOCKET}]}

    rules = [{**socketcall("SCMP_CMP_EQ"), "action": "SCMP_ACT_ERRNO", "errnoRet": errno.EACCES}]
    for rule in seccomp["syscalls"]:
        if "socketcall" in rule["names"] and rule["action"] in _ALLOWING and not rule.get("args"):
            rules.append({**rule, **socketcall("SCMP_CMP_GT")})  # A rule without arguments would take precedence.
            rule = {**rule, "names": [name for name in rule["names"] if name != "socketcall"]}
        if rule["names"]:
            rules.append(rule)
    return {**seccomp, "syscalls": rules}


def _architectures(profile: Mapping[str, Any], machine: str) -> list[str]:
    if profile.get("architectures"):
        return list(profile["architectures"])
    native = _NATIVE.get(machine, "")
    for entry in profile.get("archMap") or ():
        if entry["architecture"] == native:
            return [native, *(entry.get("subArchitectures") or ())]
    return [native] if native else []


def _applies(rule: Mapping[str, Any], capabilities: frozenset[str], architecture: str, kernel: tuple[int, int]) -> bool:
    """Whether a rule applies: all its includes hold, and none of its excludes."""
    includes = rule.get("includes") or {}
    if not capabilities.issuperset(includes.get("caps") or ()):
        return False
    if includes.get("arches") and architecture not in includes["arches"]:
        return False
    if includes.get("minKernel") and kernel < _version(includes["minKernel"]):
        return False
    if not (excludes := rule.get("excludes")):
        return True
    if architecture in (excludes.get("arches") or ()) or not capabilities.isdisjoint(excludes.get("caps") or ()):
        return False
    return not (excludes.get("minKernel") and kernel >= _version(excludes["minKernel"]))


def _version(text: str) -> tuple[int, int]:
    major, _, minor = text.partition(".")
    try:
        return int(major), int(minor.partition(".")[0] or 0)
    except ValueError as error:
        raise _invalid(f'decoding seccomp profile failed: invalid kernel version "{text}"') from error
