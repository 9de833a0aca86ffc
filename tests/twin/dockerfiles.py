"""Strategies for Dockerfiles, and the context that they read. Most combinations can be built."""

import gzip
import io
import os
import random
import tarfile
from collections.abc import Sequence
from pathlib import Path

from hypothesis import strategies as st

from tests.support.images import TestImage, add, busybox_layer, image_of

OLD_TIME_S = 1_000_000_000
FILES = {
    "a.txt": 0o644, "b.txt": 0o600, "run.sh": 0o755, "with space": 0o644, "ü.md": 0o444, ".hidden": 0o644,
    "d/a.txt": 0o664, "d/setuid": 0o4755, "d/c.md": 0o644, "d/e/a.txt": 0o640, "d/e/closed": 0o000,
    "d/sticky": 0o1644,
}  # fmt: skip
"""The regular files of the context, with their modes."""
LINKS = {"link": "a.txt", "to-d": "d", "d/up": "../b.txt", "d/dangling": "/nowhere", "d/e/loop": "loop"}
IGNORE_PATTERNS = (
    "*.md",
    "**/*.md",
    "d/e",
    "**/setuid",
    "d/*",
    "!d/a.txt",
    "!d/e/a.txt",
    ".*",
    "Dockerfile",
    "/empty/",
)


def is_a_file_sent_empty(patterns: Sequence[str]) -> bool:
    """Whether buildx lists `d/e/a.txt` under these IGNORE_PATTERNS, and then sends none of its content.

    That happens if the exception for the file stands between two patterns for its folder. The client's listing
    overlooks the second of them, but its reader does not (fsutil's filter.go).
    """
    folder = {"d/e", "d/*"}
    return len(patterns) == 3 and patterns[1] == "!d/e/a.txt" and {patterns[0], patterns[2]} <= folder


def _damaged_archives() -> dict[str, bytes]:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for name in ("first", "second"):
            member = tarfile.TarInfo(name)
            member.size, member.mtime = 4096, OLD_TIME_S
            archive.addfile(member, io.BytesIO(random.Random(0).randbytes(member.size)))
    whole = out.getvalue()
    second = tarfile.BLOCKSIZE + member.size
    packed = gzip.compress(whole, mtime=0)
    return {
        "cut-in-header.tar": whole[:100],
        "cut-in-file.tar": whole[:2000],
        "cut-between-files.tar": whole[:second],
        "wrong-header.tar": whole[:second] + b"X" + whole[second + 1 :],
        "cut-at-start.tgz": packed[:20],
        "cut-in-file.tgz": packed[:2000],
        "no-archive.tgz": gzip.compress(b"text", mtime=0),
    }


DAMAGED_ARCHIVES = _damaged_archives()
"""The files of the context's folder `damaged`."""


def write_context(folder: Path) -> None:
    """Fill a folder with files of all kinds, which have the time OLD_TIME_S."""
    (folder / "d/e").mkdir(parents=True)
    (folder / "empty").mkdir(0o700)
    (folder / "d/e").chmod(0o2750)
    for name, mode in FILES.items():
        (folder / name).write_text(f"{name}\n")
        os.chown(folder / name, 7, 8)
        (folder / name).chmod(mode)
    for name, target in LINKS.items():
        (folder / name).symlink_to(target)
    os.link(folder / "d/a.txt", folder / "d/hard")
    os.setxattr(folder / "run.sh", "user.note", b"kept")
    _write_archive(folder / "files.tgz")
    (folder / "damaged").mkdir()
    for name, content in DAMAGED_ARCHIVES.items():
        (folder / "damaged" / name).write_bytes(content)
    for path in folder.rglob("*"):
        os.utime(path, (OLD_TIME_S, OLD_TIME_S), follow_symlinks=False)


def _write_archive(path: Path) -> None:
    members = (
        ("t", tarfile.DIRTYPE, 0o750, ""), ("t/file", tarfile.REGTYPE, 0o2755, ""),
        ("t/soft", tarfile.SYMTYPE, 0o777, "file"), ("t/hard", tarfile.LNKTYPE, 0o2755, "t/file"),
        ("t/pipe", tarfile.FIFOTYPE, 0o600, ""), ("implied/parent/file", tarfile.REGTYPE, 0o644, ""),
        ("t/dangling", tarfile.SYMTYPE, 0o777, "/nowhere"), ("t/closed", tarfile.DIRTYPE, 0o1000, ""),
    )  # fmt: skip
    with tarfile.open(path, "w:gz") as archive:
        for name, kind, mode, target in members:
            member = tarfile.TarInfo(name)
            member.type, member.mode, member.linkname = kind, mode, target
            member.uid, member.gid, member.mtime = 11, 12, OLD_TIME_S + 1
            archive.addfile(member, io.BytesIO())


def odd_images() -> dict[str, TestImage]:
    """Return bases, by name, with what a builder might mistake for its own: whiteouts, and links at mount points."""
    whiteouts = _layer(
        (".wh.gone", 0o644, ""), ("w/", 0o2711, ""), ("w/.wh.gone", 0o644, ""), ("w/closed", 0o000, ""),
        ("w/dangling", 0o777, "gone"), ("w/opaque/", 0o1777, ""), ("w/opaque/.wh..wh..opq", 0o644, ""),
    )  # fmt: skip
    links = _layer(
        ("etc/", 0o755, ""), ("etc/resolv.conf", 0o777, "../run/resolve/stub"), ("etc/hosts", 0o777, "/var/hosts")
    )
    opaque = _layer(
        ("etc/", 0o750, ""), ("etc/.wh..wh..opq", 0o644, ""), ("etc/passwd", 0o644, ""), ("etc/group", 0o644, "")
    )
    return {
        "whiteouts": image_of(whiteouts),
        "links": image_of(busybox_layer(), links, whiteouts),
        "opaque": image_of(busybox_layer(), opaque),
    }


def _layer(*entries: tuple[str, int, str]) -> bytes:
    """Return a tar of empty files, directories (`name/`) and links, from names, modes and targets."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for name, mode, target in entries:
            kind = tarfile.SYMTYPE if target else tarfile.DIRTYPE if name.endswith("/") else tarfile.REGTYPE
            add(archive, name, mode=mode, kind=kind, link=target)
    return out.getvalue()


def _one(*choices: str) -> st.SearchStrategy[str]:
    return st.sampled_from(choices)


def _line(*parts: str | st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    words = st.tuples(*(st.just(part) if isinstance(part, str) else part for part in parts))
    return words.map(lambda drawn: " ".join(filter(None, drawn)))


_values = _one(
    "1", '"two words"', "$A", "${B}x", "${A:-default}", "${B:+set}", "'$A'", r"\$A", r"a\ b", '""', "${PATH#*:}",
    "${PATH%%:*}", "${A/1/one}", "$TARGETARCH", '"say \\"ü\\""',
)  # fmt: skip
_assignments = st.builds("{}={}".format, _one("A", "B", "C"), _values)
_commands = _one('["echo", "$A"]', "echo $A  b", "[]", '["/bin/sh", "-c"]', "[not json]", '[""]')
_settings = st.one_of(
    _line(_one("ENV", "ARG", "LABEL"), _assignments, st.just("") | _assignments),
    _one("ARG A", "ARG B", "ARG GLOBAL", "ARG TARGETARCH", "ENV C old  form", "ENV PATH=/opt:$PATH", "ENV HOME=/tmp"),
    _line(_one("CMD", "ENTRYPOINT", "cmd"), _commands),
    _line("WORKDIR", _one("/w", "sub", "/w/../x/", "/out/deep", "/w/$A", "/tmp", "..", "/")),
    _line("USER", _one("root", "0:5", "app", "1234", "app:staff", "0")),
    _line("EXPOSE", _one("80", "53/udp 80/TCP", "8000-8002", "${PORT:-81}", "9/sctp")),
    _line("VOLUME", _one("/data", '["/out", "/v/"]', "/v1 /v2", "/v$A")),
    _line("STOPSIGNAL", _one("SIGINT", "9", "quit")),
    _line("HEALTHCHECK", _one("", "--interval=1m30s --retries=2", "--timeout=2s --start-period=1s"), "CMD true"),
    _one("HEALTHCHECK NONE", 'HEALTHCHECK CMD ["true"]', 'SHELL ["/bin/sh", "-ec"]', "MAINTAINER A <a@example.com>"),
    _line("ONBUILD", _one("ENV TRIGGERED=$A", "COPY a.txt /triggered", "RUN touch /tmp/triggered", "ARG B=trigger")),
)
_owners = _one("", "", "", "--chown=5", "--chown=5:6", "--chown=app", "--chown=app:staff")
_modes = _one("", "", "", "--chmod=750", "--chmod=4711", "--chmod=u+x,go-r", "--chmod=a=rX")
_folders = _one("/out/", "./", "/out/deep/er/", "rel/", "/tmp/", "/")
_sources = _one(
    "a.txt", "run.sh", "d", "d/", "d/e", ".", "*.txt", "d/*", "link", "to-d", "to-d/a.txt", "empty", "files.tgz",
    "a.txt d", "?.md", "none*", "../a.txt", "/d/./e/a.txt", "*/a.txt", "with*",
)  # fmt: skip
_selections = _one("--link", "--link --chown=5:6", "--parents", "--exclude=*.txt", "--exclude=e")
_single_sources = _one("a.txt", "run.sh", "link", "d", "empty")
_unpacking = _one("", "--link", "--unpack=false", "--chown=5:6", "--chmod=700", "--chmod=600")
_other_forms = _one("<<EOF /note\nvalue $A\nEOF", "<<-'EOF' /out/\n\tvalue $A\nEOF", '["with space", "/x y/"]')
_EXISTING = "RUN mkdir -p /out/d/e && touch /out/d/a.txt && chown -R 3:4 /out && chmod -R 1711 /out\n"
COPIES_INTO_EXISTING = tuple(
    _EXISTING + copy
    for copy in (
        "COPY d /out/d", "COPY . /out/", "COPY --chown=5:6 --chmod=750 d/ /out/d/", "COPY --parents d/e/a.txt /out/",
        "COPY --parents --chown=5:6 d/*.txt /out/", "COPY --chown=5:6 a.txt /out/d/new/", "ADD files.tgz /out/d",
    )
)  # fmt: skip
"""Each is two instructions. The folders have another owner and mode than those that are copied."""
DOUBTFUL_COPIES = (
    *(f"COPY {source} /out/" for source in ("missing/*", "d/missing/*.txt", "missing*/a.txt", "d/dangling/*")),
    "COPY a.txt missing/* /out/",
    "COPY --parents missing/* /out/",
    "COPY --from=busybox /missing/* /out/",
    *(f"ADD damaged/{name} /out/" for name in DAMAGED_ARCHIVES),
)
"""Wildcards in missing folders, and damaged archives. Many of them fail the build."""
_copies = st.one_of(
    _line(_one("COPY", "COPY", "ADD"), _owners, _modes, _sources, _folders),
    _line("COPY", _selections, _modes, _sources, _folders),
    _line(_one("COPY", "ADD"), _owners, _single_sources, _one("/named", "/new/name", ".", "/tmp")),
    _line("ADD", _unpacking, "files.tgz", _folders | _one("/unpacked")),
    _line("COPY", _owners, _modes, _other_forms),
    _one(*COPIES_INTO_EXISTING * 4, *DOUBTFUL_COPIES),
)
_scripts = _one(
    "env | grep -v ^HOSTNAME | sort > env", "(id; pwd; umask) > /tmp/identity", "echo $A > /tmp/a", "true",
    "mkdir -p /out/made && echo 1 > /out/made/file", "rm -rf /out /w/*", "rm -rf /out && mkdir /out && touch /out/new",
    "touch /tmp/one && ln -f /tmp/one /tmp/two", "rm -f /tmp/pipe && mkfifo /tmp/pipe", "chmod -R go-rwx /tmp",
    "chown -R 3:4 /tmp", "rm -f /bin/ls", "mkdir -p /real && rm -rf /out && ln -s real /out", "touch /etc/new",
    "mkdir -p /data && echo 1 > /data/file", "touch -d @978307200 /tmp/old", "[ ! -d /out ] || mv /out /tmp/moved",
    "echo 1.2.3.4 name >> /etc/hosts || true", "grep ^Cap /proc/self/status > /tmp/capabilities",
    "echo /* /dev/* /etc/* > /tmp/names", "rm -f /tmp/null && mknod /tmp/null c 1 3", "echo a > /etc/hostname",
)  # fmt: skip
_LIST_MOUNT = "find /m | sort | xargs stat -c '%n %a %u %g %F' > /tmp/mounted 2>&1 || true"
_runs = st.one_of(
    _line("RUN", _one("", "", "--network=none"), _scripts),
    _scripts.map("RUN <<EOF\nset -e\n{}\nEOF".format),
    _one('RUN ["touch", "/tmp/$A"]', "RUN <<EOF\n#!/bin/sh\necho $0 > /tmp/script\nEOF"),
    _one("RUN cat <<A > /tmp/here\n$B\nA"),
    _line(
        "RUN",
        _one(
            "--mount=source=d,target=/m", "--mount=source=a.txt,target=/m", "--mount=source=d,target=/m/n,rw",
            "--mount=type=tmpfs,target=/m", "--mount=type=cache,target=/m", "--mount=type=secret,id=none,target=/m",
            "--mount=type=cache,id=own,target=/m/n,uid=5,mode=700", "--mount=type=secret,id=key,target=/m/key,uid=5",
        ),
        _LIST_MOUNT,
    ),
)  # fmt: skip
_built_paths = _one("/tmp", "/etc/passwd", "/ou*", "/tmp/*")
_odd_images = _one("--from=whiteouts", "--link --from=whiteouts")
"""Not `links`: dockerd fails to copy a directory with whiteouts that only one of several layers has."""
_from_first = st.one_of(
    _line("COPY --from=first", _one("", "--link", "--chown=5", "--chmod=700"), _built_paths, _folders),
    _line("RUN --mount=from=first,source=/tmp,target=/m", _LIST_MOUNT),
    _line("COPY", _one("--from=0 /etc", "--from=busybox /etc/group"), _folders),
    _line("COPY", _odd_images, _one("/w", "/w/*", "/w/gone"), _folders),
    _one("COPY --from=whiteouts / /out/", f"RUN --mount=from=whiteouts,target=/m {_LIST_MOUNT}"),
)  # fmt: skip

first_instructions = st.one_of(_settings.map(str), _copies.map(str), _runs.map(str))
"""For the stage `first`. `map` keeps hypothesis from merging the choices, so each kind is equally likely."""
last_bases = _one("first", "first", "first", "busybox", "links", "opaque")
last_instructions = st.one_of(first_instructions, _from_first.map(str))
"""For the last stage, which may read the first."""
RECENT_BUILDKIT = (0, 35)
recent_instructions = _line(_one("COPY", "ADD"), _one("--chown=5:", "--chown=app:"), _single_sources, _folders)
recent_options = st.sampled_from(((), *(("--build-arg", f"BUILDKIT_DISABLE_ONBUILD={value}") for value in "01")))
exported_folders = _one("/out", "/out/", "tmp", "/w/..//tmp", "/etc/passwd", "/missing")
"""These three need a dockerd with RECENT_BUILDKIT. It has no labs, so `--unset` and `--reset` are not drawn."""
build_options = st.sampled_from((
    (), (), (), ("--build-arg", "A=given"), ("--build-arg", "B=", "--build-arg", "GLOBAL=given"), ("--target", "first"),
    ("--label", "A=option"), ("--no-cache",), ("--no-cache-filter", "first"), ("--build-arg", "HTTP_PROXY=http://proxy"),
))  # fmt: skip
