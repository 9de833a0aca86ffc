"""SeaweedFS as a server with the protocol of S3, which checks signatures."""

import contextlib
import json
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deadlines import DEADLINE_S
from tests.support.engine import ROOT

WEED = ROOT / ".tools/current/weed"
KEY_ID, SECRET = "builder", "sesame/with+signs"
_PORT = 8333


class Bucket:
    """The bucket `cache` of a server in a network namespace."""

    def __init__(self, namespace: str, address: str) -> None:
        self._namespace = namespace
        self._endpoint = f"http://{address}:{_PORT}"
        self.anonymous = f"type=s3,region=eu-north-1,bucket=cache,endpoint_url={self._endpoint}"
        self.cache = f"{self.anonymous},access_key_id={KEY_ID},secret_access_key={SECRET}"
        """The value for `--cache-from` and `--cache-to`."""

    def request(self, path: str = "", *options: str) -> subprocess.CompletedProcess[str]:
        """Send a signed request with curl."""
        signing = ("--aws-sigv4", "aws:amz:eu-north-1:s3", "-u", f"{KEY_ID}:{SECRET}")
        headers = ("-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD")
        curl = (
            "curl",
            "-sf",
            "-m",
            "20",
            "--noproxy",
            "*",
            *signing,
            *headers,
            *options,
            f"{self._endpoint}/cache{path}",
        )
        command = ("nsenter", f"--net=/run/netns/{self._namespace}", *curl)
        return subprocess.run(command, capture_output=True, text=True, check=False)


@contextlib.contextmanager
def running_s3(namespace: str, folder: Path, address: str = "127.0.0.1") -> Iterator[Bucket]:
    """Run the server with an empty bucket during the block."""
    if not WEED.exists():
        pytest.skip("needs SeaweedFS, which `make tools` fetches only with micromamba")
    identity = {"name": KEY_ID, "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}], "actions": ["Admin"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    command = (
        "nsenter", f"--net=/run/netns/{namespace}", WEED, "-logtostderr", "server", f"-dir={folder}", f"-ip={address}",
        "-master.telemetry=false", "-master.volumeSizeLimitMB=64", "-volume.max=20", "-volume.minFreeSpace=0",
        "-filer.localSocket=filer.sock", "-s3", "-s3.localSocket=s3.sock", f"-s3.port={_PORT}", "-s3.config=s3.json",
    )  # fmt: skip
    bucket = Bucket(namespace, address)
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(command, cwd=folder, env={"PATH": "/usr/bin:/bin"}, stdout=log, stderr=log) as server,
    ):
        try:
            deadline = time.monotonic() + DEADLINE_S
            while bucket.request("", "-XPUT").returncode:
                assert server.poll() is None and time.monotonic() < deadline, (folder / "log").read_text()
                time.sleep(0.1)
            yield bucket
        finally:
            server.kill()
