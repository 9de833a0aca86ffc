"""Compares what a container can see and do with the native runtime and with runc, for the same spec.

The engine runs each script twice, once with its own runtime and once with runc as an additional one. The container
prints sections about itself (REPORT), and every section must be the same, for every set of options.
"""

import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from engine.aggregates.values.container import capabilities
from tests.support.engine import Engine, running_engine
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root
RUNTIMES = ("native", "runc")


@pytest.fixture(scope="module")
def module_engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with running_engine("--add-runtime", f"runc={modest_runc(tmp_path_factory.mktemp('runc') / 'runc')}") as engine:
        yield engine


def modest_runc(script: Path) -> str:
    """Return a wrapper for runc. runc refuses a container with a capability that the host lacks, while the native
    runtime leaves it out, like Docker. The wrapper removes it on such a host."""
    bounding = re.search(r"CapBnd:\s+(\w+)", Path("/proc/self/status").read_text())
    assert bounding is not None
    missing = [name for number, name in enumerate(capabilities.ALL) if not int(bounding[1], 16) >> number & 1]
    if not missing:
        return tool("runc")
    edits = " ".join(f"-e 's/,\"{name}\"//g' -e 's/\"{name}\",//g'" for name in missing)
    script.write_text(
        "#!/bin/sh\n"
        "for word; do case $last in\n"
        f'  --bundle) sed -i {edits} "$word/config.json";; --process) sed -i {edits} "$word";;\n'
        "  esac; last=$word; done\n"
        f'exec {shlex.quote(tool("runc"))} "$@"\n'
    )
    script.chmod(0o755)
    return str(script)


def inside(engine: Engine, runtime: str, *arguments: str) -> str:
    *options, script = arguments
    name = "--env=HOSTNAME=same" if options in (["--uts", "host"], ["--net", "host"]) else "--hostname=same"
    return engine.out("run", "--rm", "--runtime", runtime, name, *options, "busybox", "sh", "-c", script)


DEVICES = (
    "c 1 1", "c 1 3", "c 1 5", "c 1 7", "c 1 8", "c 1 9", "c 1 11", "c 4 0", "c 4 1", "c 5 0", "c 5 1", "c 5 2",
    "c 10 200", "c 10 229", "c 10 235", "c 136 0", "b 8 0", "b 254 0",
)  # fmt: skip
"""Loop devices are excluded: opening one in a privileged container adds eight to the kernel, which other containers
see."""
PLACES = "/ /dev /dev/shm /dev/pts /dev/mqueue /proc /sys /tmp /etc /etc/hosts /etc/hostname /etc/resolv.conf /root"
HIDDEN = (
    "/proc/kcore /proc/keys /proc/latency_stats /proc/timer_list /proc/timer_stats /proc/sched_debug /proc/acpi "
    "/proc/scsi /proc/asound /proc/interrupts /sys/firmware /sys/devices/virtual/powercap"
)
WRITTEN = (
    "/proc/sys/kernel/hostname /proc/sys/net/core/somaxconn /proc/sysrq-trigger /proc/irq /proc/bus /proc/fs "
    "/sys/kernel/profiling /sys/fs/cgroup/memory /dev /dev/shm / /etc/hosts /proc/1/oom_score_adj"
)
SYSCTLS = (
    "kernel/hostname kernel/domainname kernel/shmmax kernel/msgmax fs/mqueue/msg_max net/core/somaxconn "
    "net/ipv4/ip_unprivileged_port_start net/ipv4/ping_group_range"
)
REPORT = {
    # All five sets, no_new_privs, mode and number of filters, ids, groups, signals.
    # Only the child shows blocked signals, because glibc 2.41 blocks all of them in the parent while it forks.
    "process": "grep -vE '^(Name|State|Pid|PPid|[TN]gid|Vm|Rss|Huge|Sig[QB]|.*ctxt|(Cpus|Mems)_allowed:)'"
    " /proc/1/status",
    "child": "grep -E '^(Cap|NoNew|Seccomp|Speculation|[UG]id|Groups|Sig[BI]|Umask)' /proc/self/status; umask",
    "limits": "cat /proc/self/limits /proc/self/oom_score_adj /proc/self/coredump_filter",
    "identity": "cat /proc/self/?id_map /proc/self/setgroups; cut -d' ' -f4-8,18,19,40,41 /proc/1/stat",
    # Nodes, and which of them the cgroup allows.
    "nodes": "cd /dev; stat -c '%n %F %a %t:%T %u:%g %N' $(find . -path ./shm -prune -o -print | sort)",
    "device rules": "cat /sys/fs/cgroup/devices/devices.list 2>/dev/null | sort",
    "device answers": "cd /tmp; node() { n=$1-$2-$3; mknod $n $@; echo read $n; true < $n; echo write $n;"
    " true >> $n; } 2>&1; " + "; ".join(f"node {device}" for device in DEVICES),
    "places": f"stat -c '%n %F %a %u:%g' {PLACES}",
    "hidden": f"stat -c '%n %F %a %t:%T' {HIDDEN} 2>&1; ls {HIDDEN} 2>&1",
    "written": f"for f in {WRITTEN}; do [ -w $f ] && echo yes $f || echo no $f; done",
    "mounts": "sed 's/[0-9a-f]\\{64\\}/ID/g' /proc/self/mountinfo",
    "namespaces": "cd /proc/self/ns; for n in *; do echo -n $n ''; readlink $n; done",
    # On a hybrid host, runc does not use the unified hierarchy if it has no controllers.
    "cgroups": "sed 's/[0-9a-f]\\{64\\}/ID/' /proc/1/cgroup | grep -v ^0::",
    "settings": f"cd /proc/sys; grep '' {SYSCTLS} 2>&1",
    "environment": "env | sort; tty; true",
}


SCRIPT = "; ".join(f"echo '== {name}'; ({probe})" for name, probe in REPORT.items())


def told(engine: Engine, text: str) -> dict[str, list[str]]:
    """Return the sections of a report, without data that differs between containers."""
    sections: dict[str, list[str]] = {}
    for line in text.replace("\r", "").splitlines():
        if line.startswith("== "):
            sections[line[3:]] = []
        else:
            sections[list(sections)[-1]].append(line)
    assert list(sections) == list(REPORT)
    assert engine.process is not None
    engine_namespaces = Path(f"/proc/{engine.process.pid}/ns")
    hosts = {os.readlink(engine_namespaces / kind) for kind in os.listdir(engine_namespaces)}
    kinds = [line.split() for line in sections["namespaces"]]
    sections["namespaces"] = [f"{kind} {'shared' if place in hosts else 'own'}" for kind, place in kinds]
    sections["mounts"] = sorted(filter(None, map(mount, sections["mounts"])))
    return sections


def mount(line: str) -> str:
    """Return mount point, options, propagation, and the type, source and options of the file system, from a line of
    mountinfo. The tmpfs above the cgroups of version 1 is left out: the specification says `ro`, but some releases of
    runc leave it writable. Mounts below a bind mount of the whole /tmp are also left out, because another root file
    system may be created there at the same time."""
    fields = line.split()
    place, options = fields[4:6]
    rest = fields[fields.index("-") + 1 :]
    if (place == "/sys/fs/cgroup" and rest[0] == "tmpfs") or place.startswith("/host-tmp/"):
        return ""
    source = "" if rest[0] == "overlay" else rest[1]
    inner = ",".join(sorted(option for option in rest[2].split(",") if "dir=" not in option))
    # The number of a peer group is random, and so is the path of an engine's directory in the host's file system.
    peers = [re.sub(r":\d+", "", field) for field in fields[6 : fields.index("-")]]
    root = fields[3] if rest[0] in ("proc", "sysfs", "cgroup", "cgroup2") else ""
    return " ".join((place, options, *peers, rest[0], source, inner, root))


SETS = pytest.mark.parametrize(
    "options",
    [
        "", "--privileged", "--privileged --read-only", "--privileged -u nobody", "--cap-drop ALL",
        "--cap-add SYS_ADMIN --cap-drop CHOWN", "--cap-add ALL --cap-drop NET_RAW", "-u nobody", "-u 1234:5",
        "-u 0:7 --group-add 8", "-u 1234 --group-add 99 --group-add 33 --cap-add NET_ADMIN", "--read-only",
        "--security-opt no-new-privileges", "--security-opt seccomp=unconfined",
        "--security-opt systempaths=unconfined", "--privileged --security-opt no-new-privileges",
        "-u nobody --cap-drop ALL --security-opt no-new-privileges --read-only --tmpfs /tmp",
        "--ulimit nofile=100:200 --ulimit core=0 --ulimit nproc=77", "--oom-score-adj 500",
        "--device /dev/loop0 --device /dev/zero:/dev/nought:r", "--device-cgroup-rule c\\ 10:229\\ rwm",
        "--tmpfs /run:size=1m,mode=700,uid=33,exec --shm-size 8m", "--mount type=tmpfs,dst=/t,tmpfs-mode=1770",
        "-v /tmp:/host-tmp:ro -v /etc/hostname:/x", "-v vol:/data:ro -v /anonymous",
        "--mount type=bind,src=/sys,dst=/b,bind-recursive=disabled", "--ipc host", "--ipc none", "--ipc shareable",
        "--pid host", "--uts host", "--net host", "--net none", "--cgroupns host", "--cgroupns private",
        "--privileged --cgroupns private", "--init", "-t", "-i", "-w /new/place --domainname some.where",
        "--sysctl net.core.somaxconn=77 --sysctl kernel.msgmax=9999", "--cgroup-parent /mine",
        "-m 64m --cpus 0.5 --pids-limit 50 --cpuset-cpus 0 --cpu-shares 100",
    ],
)  # fmt: skip


@SETS
def test_a_container_has_the_same_isolation_under_both_runtimes(engine: Engine, options: str) -> None:
    """With every option that changes the isolation."""
    native, reference = (told(engine, inside(engine, runtime, *shlex.split(options), SCRIPT)) for runtime in RUNTIMES)
    for name in REPORT:
        assert native[name] == reference[name], name


@pytest.mark.parametrize("options", ["", "-u 1234:5", "--privileged", "-t", "-w /etc -e A=B"])
def test_an_exec_has_the_same_isolation_under_both_runtimes(engine: Engine, options: str) -> None:
    """The same isolation as the container, with more privileges only for --privileged."""
    script = "; ".join(REPORT[name] for name in ("child", "limits", "written", "environment"))
    script += "; pwd; ls /proc/self/fd"
    output = []
    for runtime in RUNTIMES:
        container = ("--name", runtime, "--hostname", "same", "--cap-drop", "CHOWN", "--ulimit", "nofile=99:99")
        engine.cli("run", "-d", "--runtime", runtime, *container, "busybox", "sleep", "1000")
        output.append(engine.out("exec", *shlex.split(options), runtime, "sh", "-c", script))
    assert output[0] == output[1]


def test_the_default_isolation_matches_dockers(engine: Engine) -> None:
    """Fourteen capabilities, a filter, masked and read-only paths, few devices."""
    output = told(engine, inside(engine, "native", SCRIPT))
    process = "\n".join(output["process"])
    assert re.search(r"CapEff:\s+00000000a80425fb", process)
    assert re.search(r"CapAmb:\s+0+$", process, re.MULTILINE)
    assert re.search(r"Seccomp:\s+2", process)
    places = {line.split()[0]: line.split()[1].split(",") for line in output["mounts"]}
    for path in ("/proc/kcore", "/proc/keys", "/proc/timer_list", "/proc/acpi", "/proc/scsi", "/sys/firmware"):
        assert path in places or not Path(path).exists(), path
    for path in ("/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"):
        assert not Path(path).exists() or "ro" in places[path], path
    assert inside(engine, "native", "mkdir /sys/fs/cgroup/x 2>/dev/null || echo refused") == "refused"
    nodes = {line.split()[0] for line in output["nodes"]}
    assert {"./null", "./zero", "./full", "./random", "./urandom", "./tty", "./ptmx", "./mqueue"} <= nodes
    assert not nodes & {"./fuse", "./sda", "./vda", "./loop0", "./mem", "./kmsg"}


def test_operations_that_a_vpn_needs_are_allowed(engine: Engine) -> None:
    """The tun device, which runc allows regardless of the specification."""
    command = "mkdir -p /dev/net && mknod /dev/net/tun c 10 200 && (: < /dev/net/tun)"
    output = engine.cli("run", "--rm", "--cap-add", "NET_ADMIN", "busybox", "sh", "-c", command, check=False)
    assert "not permitted" not in output.stderr


FORBIDDEN = (
    "mount -t tmpfs none /mnt", "mount -o remount,rw /sys", "umount /proc/sys", "umount /etc/hosts", "dmesg",
    "unshare -m true", "unshare -n true", "unshare -U true", "nsenter -t 1 -m true", "hostname evil",
    ": >> /proc/sysrq-trigger", ": >> /proc/sys/kernel/panic", ": >> /sys/kernel/profiling",
    "mknod /tmp/x b 8 0 && head -c 1 /tmp/x", "mknod /tmp/y c 1 1 && head -c 1 /tmp/y",
    "[ $(head -c 1 /proc/kcore | wc -c) = 1 ]", "[ $(head -c 1 /proc/keys | wc -c) = 1 ]",
    "ls /sys/firmware | grep .", "ip link add v0 type veth", "ip link set eth0 down", "ip addr add 10.9.9.9/8 dev eth0",
    "sysctl -w net.ipv4.ip_forward=1",
    "ls /proc/1/root/../../ | grep -v -E '^(bin|dev|etc|proc|root|sys|tmp|var)$'",
)  # fmt: skip
"""Each command would succeed outside a container. None can harm a host if it succeeds."""
ATTEMPTS = "".join(f"({command}) >/dev/null 2>&1 && echo {n}\n" for n, command in enumerate(FORBIDDEN)) + "echo end"


def worked(output: str) -> list[str]:
    """Return the commands that succeeded, by the numbers printed before `end`."""
    *numbers, end = output.split()
    assert end == "end"
    return [FORBIDDEN[int(number)] for number in numbers]


@pytest.mark.parametrize("runtime", RUNTIMES)
def test_forbidden_operations_fail_under_both_runtimes(engine: Engine, runtime: str) -> None:
    """One container tries all of them; none succeeds, with either runtime."""
    assert worked(inside(engine, runtime, ATTEMPTS)) == []


def test_nothing_of_the_host_is_seen(engine: Engine, tmp_path: Path) -> None:
    """No process, mount, file, interface or ipc object of the host."""
    (tmp_path / "secret").write_text("of the host")
    assert inside(engine, "native", "ps -o pid,comm | wc -l").strip() in ("2", "3", "4")
    table = inside(engine, "native", "cat /proc/self/mountinfo /proc/mounts")
    assert str(tmp_path) not in table
    roots = [line.split()[4] for line in table.splitlines() if " - " in line]
    assert not [root for root in roots if root.startswith(("/tmp", "/home", "/root", "/var", "/work"))]
    assert inside(engine, "native", f"ls {tmp_path} 2>/dev/null; ls /proc/1/root/tmp") == ""
    assert inside(engine, "native", "ls /sys/class/net | sort").split() == ["eth0", "lo"]
    assert inside(engine, "native", "ls /proc | grep -c '^[0-9]'") in ("2", "3", "4")
    kinds = ("mnt", "pid", "ipc", "uts", "net")
    namespaces = {kind: Path(f"/proc/self/ns/{kind}").readlink().name for kind in kinds}
    for kind in kinds:
        assert inside(engine, "native", f"readlink /proc/self/ns/{kind}") != namespaces[kind]


def test_an_exec_is_confined_like_its_container(engine: Engine) -> None:
    """An exec has the same sets, filter, mounts and cgroup; more only with --privileged."""
    engine.cli("run", "-d", "--name", "held", "busybox", "sleep", "1000")
    status = "grep -E '^(Cap|Seccomp:|NoNewPrivs)' /proc/self/status; cat /proc/self/cgroup"
    first = engine.out("exec", "held", "sh", "-c", status.replace("self", "1"))
    assert engine.out("exec", "held", "sh", "-c", status) == first
    more = engine.out("exec", "--privileged", "held", "grep", "CapEff", "/proc/self/status")
    assert int(more.split()[1], 16) > 0xA80425FB
    assert worked(engine.out("exec", "held", "sh", "-c", ATTEMPTS)) == []


def test_an_external_runtime_runs_whole_lifecycles(engine: Engine) -> None:
    """The runtime port also works with runc: exit codes, input, exec, logs, stop."""
    assert engine.out("run", "-i", "--rm", "--runtime", "runc", "busybox", "cat", data="x\n") == "x"
    assert engine.cli("run", "--rm", "--runtime", "runc", "busybox", "sh", "-c", "exit 5", check=False).returncode == 5
    assert engine.cli("run", "--rm", "--runtime", "runc", "busybox", "nosuch", check=False).returncode == 127
    engine.cli("run", "-d", "--runtime", "runc", "--name", "other", "busybox", "sh", "-c", "echo up; sleep 1000")
    engine.wait_for(lambda: engine.out("logs", "other") == "up")
    assert engine.out("exec", "other", "sh", "-c", "echo in").endswith("in")
    engine.cli("stop", "-t", "0", "other")
    assert engine.out("inspect", "-f", "{{.State.ExitCode}} {{.HostConfig.Runtime}}", "other") == "137 runc"
