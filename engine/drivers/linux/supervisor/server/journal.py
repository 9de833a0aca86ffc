"""Exits on disk, one small file each, from reaping until the engine has them in its log.

File name: `<container id>.<run>[.<exec id>]`. Content: exit code, OOM flag, time in ns, and a checksum, because a wrong
code would be worse than none. If the disk is full, an exit waits in memory and is written later; a
connected engine gets it anyway.

The caller decides whether the exit must survive a power failure at once.
"""

import binascii
import os

TYPE_CHECKING = False
if TYPE_CHECKING:
    from ..protocol.plans import ExitRecord


class Journal:
    """The exits in a directory."""

    def __init__(self, directory: str) -> None:
        self.directory = directory
        self._waiting: dict[str, tuple[bytes, bool]] = {}
        self._paths: set[str] = set()
        """The files of the exits that were recorded or read. Forgetting any other does not touch the disk."""

    def record(self, exit_: ExitRecord, *, durable: bool) -> None:
        path = self._path(exit_["container_id"], exit_["run"], exit_["exec_id"])
        text = b"%d %d %d\n" % (exit_["exit_code"], exit_["oom_killed"], exit_["finished_at_ns"])
        self._paths.add(path)
        self._waiting[path] = _with_checksum(text), durable
        self.write()

    def write(self) -> bool:
        """Write waiting exits, and return True when none is left.

        Never raises errors of the disk, because this process is the parent of all containers.
        """
        for path, (text, durable) in list(self._waiting.items()):
            try:
                self._write(path, text, durable=durable)
            except OSError:
                return False
            del self._waiting[path]
        return True

    def _write(self, path: str, text: bytes, *, durable: bool) -> None:
        fd = os.open(path + ".new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            os.write(fd, text)
            if durable:
                os.fsync(fd)
        finally:
            os.close(fd)
        os.rename(path + ".new", path)
        if durable:
            directory = os.open(self.directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                os.fsync(directory)
            finally:
                os.close(directory)

    def forget(self, container_id: str, run: int, exec_id: str) -> None:
        path = self._path(container_id, run, exec_id)
        if path not in self._paths:
            return
        unwritten = self._waiting.pop(path, None)
        for name in (path, path + ".new") if unwritten else (path,):
            try:
                os.unlink(name)
            except FileNotFoundError:
                continue
        self._paths.remove(path)

    def read(self) -> list[ExitRecord]:
        """Return all exits, oldest first.

        A damaged file (after a power failure without fsync) is deleted; its container is reported as lost.
        """
        os.makedirs(self.directory, 0o700, exist_ok=True)
        records: list[ExitRecord] = []
        for name in os.listdir(self.directory):
            parts = name.removesuffix(".new").split(".")
            try:
                with open(os.path.join(self.directory, name), "rb") as file:
                    text = file.read()
                code, oom, finished, _ = text.split()
                if text != _with_checksum(b"%s %s %s\n" % (code, oom, finished)):
                    raise ValueError(name)
                if name.endswith(".new"):  # complete, but the supervisor died before it could rename the file
                    os.rename(os.path.join(self.directory, name), os.path.join(self.directory, name[: -len(".new")]))
                self._paths.add(f"{self.directory}/{name.removesuffix('.new')}")
                records.append(
                    {
                        "container_id": parts[0],
                        "run": int(parts[1]),
                        "exec_id": parts[2] if len(parts) > 2 else "",
                        "exit_code": int(code),
                        "oom_killed": bool(int(oom)),
                        "finished_at_ns": int(finished),
                    }
                )
            except ValueError, IndexError:
                os.unlink(os.path.join(self.directory, name))
        return sorted(records, key=lambda exit_: int(exit_["finished_at_ns"]))

    def _path(self, container_id: str, run: int, exec_id: str) -> str:
        return f"{self.directory}/{container_id}.{run}" + (f".{exec_id}" if exec_id else "")


def _with_checksum(text: bytes) -> bytes:
    return b"%s %08x\n" % (text.rstrip(b"\n"), binascii.crc32(text))
