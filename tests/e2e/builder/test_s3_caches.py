"""Build caches in a bucket of a real server with the protocol of S3."""

import random
import re
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest

from engine.builder.content.s3_store import PART_BYTES
from tests.support.builds.buildx import build
from tests.support.builds.classic import write
from tests.support.clients.buildx import install_current_buildx
from tests.support.engine import Engine, running_engine
from tests.support.servers.s3 import KEY_ID, SECRET, Bucket, running_s3

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.real_processes]
STAGES = "FROM busybox AS first\nRUN head -c 9 /dev/urandom > /random\nFROM scratch\nCOPY --from=first /random /\n"


@pytest.fixture(scope="module")
def module_engine() -> Iterator[Engine]:
    """An engine that logs everything, and has valid credentials in its own environment, which the clients lack."""
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv("AWS_EC2_METADATA_DISABLED", "true")  # or else buildx asks it for credentials
        environment.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
        environment.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
        with running_engine("--log-level=debug") as engine:
            environment.delenv("AWS_ACCESS_KEY_ID")
            environment.delenv("AWS_SECRET_ACCESS_KEY")
            install_current_buildx(engine)
            yield engine


@pytest.fixture(scope="module")
def bucket(module_engine: Engine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bucket]:
    with running_s3(module_engine.name, tmp_path_factory.mktemp("s3")) as bucket:
        yield bucket


def keys(bucket: Bucket, prefix: str) -> list[str]:
    return [key for key in re.findall("<Key>(.*?)</Key>", bucket.request().stdout) if key.startswith(prefix)]


def test_an_empty_engine_gets_all_steps_from_a_bucket(engine: Engine, bucket: Bucket, tmp_path: Path) -> None:
    """One layer is uploaded in parts."""
    context = write(tmp_path / "context", {"Dockerfile": f"{STAGES}COPY large /\n"})
    (context / "large").write_bytes(random.Random(0).randbytes(PART_BYTES + 1000))
    cache = f"{bucket.cache},prefix=a b/"
    build(engine, context, f"--cache-to={cache},name=main;latest,mode=max,compression=zstd", f"-o{tmp_path}/first")
    assert keys(bucket, "a b/manifests/") == ["a b/manifests/latest", "a b/manifests/main"]
    engine.post("/build/prune?all=1")
    output = build(
        engine, context, f"--cache-from={cache},name=latest", "--provenance=mode=max", f"-o{tmp_path}/second"
    )
    assert "not cached" not in output and "no effect" not in output
    for name in ("random", "large"):
        assert (tmp_path / "first" / name).read_bytes() == (tmp_path / "second" / name).read_bytes()
    assert SECRET not in output + (tmp_path / "second/provenance.json").read_text() + engine.log.read_text()
    assert not any(SECRET.encode() in path.read_bytes() for path in engine.data_root.glob("*.db*"))


def test_an_export_gives_old_blobs_a_new_time(engine: Engine, bucket: Bucket, tmp_path: Path) -> None:
    write(tmp_path, {"Dockerfile": STAGES})

    def touched(options: str) -> set[bool]:
        build(engine, tmp_path, f"--cache-to={bucket.cache},prefix=touched/{options}")
        answers = (bucket.request(f"/{quote(key)}", "-I").stdout for key in keys(bucket, "touched/blobs/"))
        return {"x-amz-meta-updated-at" in answer.lower() for answer in answers}

    assert touched("") == touched("") == {False}
    assert touched(",touch_refresh=1ns") == {True}


def test_only_the_credentials_of_the_request_are_used(engine: Engine, bucket: Bucket, tmp_path: Path) -> None:
    write(tmp_path, {"Dockerfile": STAGES})
    assert SECRET in Path(f"/proc/{engine.process.pid}/environ").read_text()
    assert "the engine never uses its own" in build(engine, tmp_path, f"--cache-to={bucket.anonymous}", check=False)
    wrong = f"{bucket.anonymous},access_key_id={KEY_ID},secret_access_key=hidden,session_token=hidden"
    done = engine.cli("build", f"--cache-to={wrong}", str(tmp_path), check=False)
    assert (done.returncode, "PUT s3://cache/blobs/sha256:" in done.stderr) == (1, True)
    assert "hidden" not in done.stderr + engine.log.read_text()
    assert keys(bucket, "manifests/") == []
    assert "status 404 (NoSuchKey)" in build(engine, tmp_path, f"--cache-from={bucket.cache},name=missing")


def test_a_bucket_that_has_lost_its_layers_is_named_as_the_reason(
    engine: Engine, bucket: Bucket, tmp_path: Path
) -> None:
    context = write(tmp_path / "context", {"Dockerfile": STAGES})
    cache = f"{bucket.cache},prefix=lost/"
    build(engine, context, f"--cache-to={cache},mode=max")
    engine.post("/build/prune?all=1")
    for key in keys(bucket, "lost/blobs/"):
        if bucket.request(f"/{quote(key)}", "--range", "0-0").stdout != "{":
            assert bucket.request(f"/{quote(key)}", "-XDELETE").returncode == 0
    output = build(engine, context, f"--cache-from={cache}", f"-o{tmp_path}/out")
    assert "not cached: the imported cache lists its files, but they are unavailable" in output
    assert "mode=max" not in output
