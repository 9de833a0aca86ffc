"""The images that take the place of all others. Their programs only answer on ports, and take notes."""

import io
import re
import tarfile
import zlib
from typing import Any

from tests.support.engine import Daemon
from tests.support.images import add, busybox_layer, image_of
from tests.twin.observations import IDLE

PROGRAM = "/stand-in/main"
BUILD_BASE = "stand-in:build"
USERS = {"root": 0, "www-data": 33, "nobody": 65534, "node": 1000, "postgres": 999, "app": 995}
CHECK_INTERVAL_NS = 200 * 10**6

_MAIN = f"""#!/bin/sh
echo "arguments: $*"; echo "$(id) in $PWD with umask $(umask)" >&2
[ -z "$STAND_IN_EXITS" ] || exit 0
trap 'exit 0' HUP INT QUIT TERM USR1 USR2 WINCH PWR 37
for port in $STAND_IN_PORTS; do httpd -p $port -h /stand-in 2>/dev/null; done
(exec -a sleep /bin/{IDLE}) & wait
"""
_SHELL = r"""#!/bin/ash
{ echo "$* in $PWD as $(id), umask $(umask)"; env | grep -vE '^(OTEL_|TRACEPARENT|TRACESTATE)' | sort
  awk '$2 !~ /^\/(proc|sys|dev|$)/ {print $2, substr($4, 1, 2)}' /proc/mounts | sort; ls -A; } >>/stand-in/notes 2>&1
for command; do :; done
[ ! -f "$command" ] || command=$(cat "$command")
constant='tar() { :; }; date() { echo today; }; mktemp() { echo /tmp/new; }'
timeout 5 /bin/ash -c "$constant; $command" </dev/null >/dev/null 2>&1
exit 0
"""
"""The shell of builds. It notes what a step sees, runs it without what differs each time, and succeeds."""
_MAKE = r"""#!/bin/ash
for path; do
    ls -d /$path >/dev/null 2>&1 && continue
    path=/$(echo "$path" | sed 's/\[\(.\)[^]]*\]/\1/g; s/[*?]/x/g')
    case ${path##*/} in ?*.*) ;; *) path=$path/made;; esac
    mkdir -p "${path%/*}/"; cp /stand-in/notes "$path"
done; true
"""
"""Makes the files that the real programs of a stage would have made."""
_STUBS = """apt-get apt apk dnf yum microdnf curl git gpg npm npx yarn pnpm corepack node pip pip3 uv python python3 go
    cargo make cmake gcc mvn gradle java dotnet composer php bundle gem useradd groupadd adduser addgroup usermod setcap
    ldconfig update-ca-certificates""".split()
_CONFIGS: dict[str, dict[str, Any]] = {
    "database": {"Volumes": {"/var/lib/postgresql/data": {}}, "ExposedPorts": {"5432/tcp": {}}, "StopSignal": "SIGINT"},
    "root": {"Volumes": {"/config": {}}, "ExposedPorts": {"80/tcp": {}, "443/udp": {}}, "Labels": {"vendor": "none"}},
    "user": {"User": "node", "WorkingDir": "/app", "ExposedPorts": {"3000/tcp": {}}},
    "plain": {},
}
"""What real images of each kind declare."""
_ENVIRONMENT = ["PATH=/usr/local/bin:/usr/bin:/bin"]
_FOLDERS = {"config": "root", "app": "node", "data": "node", "var/lib/postgresql/data": "postgres"}


def image_for(reference: str) -> str:
    """Return the stand-in for an image, which is the same each time."""
    if re.search("postgres|mysql|maria|mongo", reference):
        return "stand-in:database"
    return "stand-in:" + ("root", "user", "plain")[zlib.crc32(reference.encode()) % 3]


def known_user(user: str) -> str:
    """Replace the names in `user[:group]` that only the real image has."""
    return re.sub(r"[A-Za-z_][\w.-]*", lambda name: name[0] if name[0] in USERS else "app", user)


def load_stand_ins(daemon: Daemon) -> None:
    for kind in _CONFIGS:
        load_release(daemon, f"stand-in:{kind}", "")
    programs = {"/bin/sh": _SHELL, "/bin/bash": _SHELL, "/stand-in/make": _MAKE, "/usr/bin/env": "#!/bin/env env\n"}
    stubs = {f"/usr/bin/{name}": "#!/bin/ash\n" for name in _STUBS}
    image = image_of(busybox_layer(), _layer(programs | stubs), Env=_ENVIRONMENT)
    status, answer = daemon.request("POST", "/images/load", image.docker_archive(BUILD_BASE))
    assert status == 200, answer


def release(name: str, first: str, added_volume: str = "", **changes: Any) -> Any:
    """Return a stand-in, such as `stand-in:root`, whose program begins with the shell commands `first`."""
    program = _MAIN.replace("\n", f"\n{first}\n", 1) if first else _MAIN
    layers = busybox_layer(), _layer({PROGRAM: program, "/stand-in/index.html": "answers\n"})
    config = {
        "Entrypoint": [PROGRAM],
        "Cmd": ["serve"],
        "Env": _ENVIRONMENT,
        **_CONFIGS[name.partition(":")[2]],
        **changes,
    }
    if added_volume:
        config["Volumes"] = {**config.get("Volumes", {}), added_volume: {}}
    return image_of(*layers, **config)


def load_release(daemon: Daemon, name: str, first: str) -> None:
    status, answer = daemon.request("POST", "/images/load", release(name, first).docker_archive(name))
    assert status == 200, answer


def _layer(programs: dict[str, str]) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for folder in ("stand-in", "usr", "usr/bin", "usr/local", "usr/local/bin", "var/lib", "var/lib/postgresql"):
            add(tar, folder, mode=0o755, kind=tarfile.DIRTYPE)
        add(tar, "root", mode=0o755, kind=tarfile.DIRTYPE)  # An image with data in there would run as root.
        for folder, owner in _FOLDERS.items():
            entry = tarfile.TarInfo(folder)
            entry.type, entry.mode, entry.uid, entry.gid = tarfile.DIRTYPE, 0o755, USERS[owner], USERS[owner]
            tar.addfile(entry)
            add(tar, f"{folder}/seed", b"of the image\n")
        add(
            tar,
            "etc/passwd",
            "".join(f"{name}:x:{n}:{n}::/home/{name}:/bin/sh\n" for name, n in USERS.items()).encode(),
        )
        add(tar, "etc/group", "".join(f"{name}:x:{n}:\n" for name, n in USERS.items()).encode())
        add(tar, "stand-in/notes", mode=0o666)
        for path, text in programs.items():
            add(tar, path.lstrip("/"), text.encode(), 0o755)
    return out.getvalue()
