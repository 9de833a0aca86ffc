"""An engine whose data root is a small file system of its own."""

import contextlib
import json
import os
import subprocess
from collections.abc import Iterator, Mapping

from tests.sampling import TRIAL
from tests.support.engine import Engine

MB = 1_000_000
IS_FULL_TRIAL = TRIAL == "crash"


@contextlib.contextmanager
def engine_on_small_disk(size_bytes: int, settings: Mapping[str, object], *, ext4: bool = False) -> Iterator[Engine]:
    """Start an engine with these settings of daemon.json, on a tmpfs or on ext4 without blocks for root."""
    engine = Engine()
    engine.data_root.mkdir()
    (engine.root / "daemon.json").write_text(json.dumps(settings))
    engine.flags = (f"--config-file={engine.root}/daemon.json",)
    if ext4:
        image = engine.root / "disk.img"
        image.touch()
        os.truncate(image, size_bytes)
        subprocess.run(["mkfs.ext4", "-q", "-m", "0", image], check=True)
        subprocess.run(["mount", "-o", "loop", image, engine.data_root], check=True)
        (engine.data_root / "lost+found").rmdir()
    else:
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs", engine.data_root], check=True)
    try:
        engine.start()
        yield engine
    finally:
        if engine.process is not None:
            engine.stop()
        engine.end_supervisor()
        subprocess.run(["umount", "--lazy", engine.data_root], check=True)
        engine.close()


def free_bytes(engine: Engine) -> int:
    usage = os.statvfs(engine.data_root)
    return usage.f_bavail * usage.f_frsize
