"""What becomes of a build's result: archives, several platforms, attestations, and caches for other engines."""

import json
import os
import subprocess
import tarfile
import urllib.parse
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.audit import TRASH, settled_without_leaks
from tests.support.builds.buildx import build
from tests.support.builds.classic import write
from tests.support.builds.outputs import blob, fetched, forget, top
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine, running_engine
from tests.support.images import digest, image_of, layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.actions_cache import TOKEN, running_actions_cache
from tests.support.servers.registry import running_registry

pytestmark = pytest.mark.root

PLATFORMS = """FROM --platform=$BUILDPLATFORM busybox AS make
ARG TARGETARCH
RUN echo $TARGETARCH > /architecture
FROM scratch
COPY --from=make /architecture /
"""
STAGES = """FROM busybox AS make
COPY source /
RUN cat source /proc/sys/kernel/random/uuid > /made && rm /bin/vi
FROM busybox
COPY --link early /
COPY --from=make /made /
RUN rm /bin/vi
"""
SCANNER = """FROM busybox
COPY <<"END" /scan
for tree in $BUILDKIT_SCAN_SOURCE ${BUILDKIT_SCAN_SOURCE_EXTRAS:+$BUILDKIT_SCAN_SOURCE_EXTRAS/*}; do
    echo '{"predicateType": "https://spdx.dev/Document", "predicate": {"name": "'$(cat $tree/name)'"}}' \\
        > $BUILDKIT_SCAN_DESTINATION/$(basename $tree).spdx.json
done
END
CMD ["sh", "/scan"]
"""


@pytest.fixture(autouse=True)
def buildx(engine: Engine) -> None:
    install_buildx(engine)


@pytest.fixture
def registry(engine: Engine, tmp_path: Path) -> Iterator[str]:
    with standing_in(engine.name), running_registry(tmp_path / "registry") as running:
        yield running.address


@pytest.mark.slow
@pytest.mark.parametrize("output", ["docker", "oci,compression=zstd,force-compression=true"])
def test_an_archive_of_the_image_can_be_loaded(engine: Engine, tmp_path: Path, output: str) -> None:
    """The engine itself keeps nothing of it."""
    folder = write(tmp_path / "context", {"Dockerfile": "FROM busybox\nRUN echo built > /f\n"})
    build(engine, folder, "-t", "archived", "-o", f"type={output},dest={tmp_path / 'image.tar'}")
    assert engine.request("GET", "/images/archived/json")[0] == 404
    engine.cli("load", "-i", str(tmp_path / "image.tar"))
    assert engine.out("run", "--rm", "archived", "cat", "/f") == "built"
    forget(engine, "archived")
    settled_without_leaks(engine, besides=TRASH)


def test_a_layout_in_a_folder_is_the_base_of_another_build(engine: Engine, tmp_path: Path) -> None:
    folder, layout = write(tmp_path / "context", {"Dockerfile": "FROM busybox\nRUN echo base > /f\n"}), tmp_path / "oci"
    build(engine, folder, "-o", f"type=oci,tar=false,dest={layout}", "--annotation", "made=here")
    assert top(layout)["annotations"] == {"made": "here"}
    write(folder, {"Dockerfile": "FROM base\nRUN echo more >> /f\n"})
    build(engine, folder, "-t", "based", "--build-context", f"base=oci-layout://{layout}")
    assert engine.out("run", "--rm", "based", "cat", "/f") == "base\nmore"


def test_a_cached_build_is_pushed_with_its_own_annotations(engine: Engine, tmp_path: Path, registry: str) -> None:
    folder = write(tmp_path / "context", {"Dockerfile": "FROM busybox\nRUN touch /annotated\n"})
    for version in ("1", "2"):
        name = f"{registry}/annotated:{version}"
        build(engine, folder, "-t", name, "--provenance=false", "-o", f"type=image,annotation.version={version}")
        engine.cli("push", name)
        assert fetched(registry, f"annotated/manifests/{version}")["annotations"] == {"version": version}


@pytest.mark.slow
def test_several_platforms_are_one_index_with_provenance(engine: Engine, tmp_path: Path, registry: str) -> None:
    """Pushed with the build or later, saved, or as folders."""
    folder, name = write(tmp_path / "context", {"Dockerfile": PLATFORMS}), f"{registry}/app:1"
    both = ("--platform", "linux/arm64,linux/amd64")
    build(engine, folder, *both, "-t", name, "--push", "--build-arg", "TOKEN=swordfish", "--iidfile", f"{tmp_path}/id")
    index = fetched(registry, "app/manifests/1")
    assert [entry["platform"]["architecture"] for entry in index["manifests"]] == [
        "arm64",
        "amd64",
        "unknown",
        "unknown",
    ]
    layer = fetched(registry, f"app/manifests/{index['manifests'][2]['digest']}")["layers"][0]
    statement = fetched(registry, f"app/blobs/{layer['digest']}")
    assert f"sha256:{statement['subject'][0]['digest']['sha256']}" == index["manifests"][0]["digest"]
    assert "pkg:docker/busybox@latest" in str(statement)
    assert "swordfish" not in str(statement)
    assert engine.json(f"/images/{(tmp_path / 'id').read_text()}/json")["RepoTags"] == [name]
    (attested,) = engine.json(
        f'/images/{name}/attestations?statement=1&platform={{"os":"linux","architecture":"arm64"}}'
    )
    assert (attested["Statement"], attested["PredicateType"]) == (statement, statement["predicateType"])
    assert engine.json(f"/images/{name}/attestations?type=other") == engine.json("/images/busybox/attestations") == []
    native = f"{registry}/app@{index['manifests'][1]['digest']}"
    engine.cli("pull", native)
    assert engine.json(f"/images/{native}/attestations") == [], "they belong to the index, which anybody can write"
    engine.cli("rmi", native)
    engine.cli("tag", name, f"{registry}/later:1")
    engine.cli("push", f"{registry}/later:1")
    assert fetched(registry, "later/manifests/1") == index
    engine.cli("save", "-o", str(tmp_path / "saved.tar"), name)
    with tarfile.open(tmp_path / "saved.tar") as tar:
        assert f"blobs/{layer['digest'].replace(':', '/')}" in tar.getnames()
    engine.cli("rmi", name, f"{registry}/later:1")
    assert name in engine.out("load", "-i", str(tmp_path / "saved.tar"))
    loaded = engine.json(f"/images/{name}/json?manifests=1")
    assert "Identity" not in loaded
    assert [entry["Available"] for entry in loaded["Manifests"]] == [True] * 4
    engine.cli("push", name)
    assert fetched(registry, "app/manifests/1") == index
    build(engine, folder, *both, "-o", str(tmp_path / "files"))
    assert (tmp_path / "files/linux_arm64/architecture").read_text() == "arm64\n"
    forget(engine, name)
    settled_without_leaks(engine, besides=TRASH)


def test_an_image_names_its_builds_and_its_repositories(engine: Engine, tmp_path: Path, registry: str) -> None:
    """For each platform, whatever its tags say. `--load` of an index depends on `DriverStatus`."""
    folder, name = write(tmp_path / "context", {"Dockerfile": PLATFORMS}), f"{registry}/origin"
    both = ("--platform", "linux/arm64,linux/amd64")
    build(engine, folder, *both, "-t", name, "--load", "--metadata-file", f"{tmp_path}/metadata")
    reference = json.loads((tmp_path / "metadata").read_text())["buildx.build.ref"].rpartition("/")[2]
    identity = engine.json(f"/images/{name}/json")["Identity"]
    assert (list(identity), [entry["Ref"] for entry in identity["Build"]]) == (["Build"], [reference])
    assert "Identity" not in engine.json(f"/v1.52/images/{name}/json")
    engine.cli("push", name)
    forget(engine, name)
    for platform in ("linux/amd64", "linux/arm64"):
        engine.cli("pull", "--platform", platform, name)
    engine.cli("tag", name, "renamed")
    engine.cli("rmi", name)
    (listed,) = engine.json('/images/json?manifests=1&identity=1&filters={"reference":["renamed"]}')
    identities = [entry["ImageData"]["Identity"] for entry in listed["Manifests"] if entry["Kind"] == "image"]
    assert identities == [{"Pull": [{"Repository": name}]}] * 2
    forget(engine, "renamed")


@pytest.mark.slow
def test_clients_of_a_classic_store_make_plain_images(tmp_path: Path) -> None:
    folder = write(tmp_path / "context", {"Dockerfile": PLATFORMS})
    with (
        running_engine("--feature=containerd-snapshotter=false") as classic,
        standing_in(classic.name),
        running_registry(tmp_path / "registry") as registry,
    ):
        install_buildx(classic)
        assert "driver-type" not in dict(classic.json("/info")["DriverStatus"])
        for option in ("--platform=linux/arm64,linux/amd64", f"--cache-to=type=local,dest={tmp_path}/cache"):
            assert "not supported for the docker driver" in build(classic, folder, option, check=False)
        name = f"{registry.address}/plain"
        build(classic, folder, "-t", name, "--push")
        image = classic.json(f"/images/{name}/json?manifests=1")
        assert fetched(registry.address, "plain/manifests/latest")["config"]["digest"] == image["Id"]
        assert not image.keys() & {"Descriptor", "Manifests", "Identity"}
        assert classic.request("GET", f"/images/{name}/attestations")[0] == 501


def test_a_scanner_writes_the_sbom(engine: Engine, tmp_path: Path) -> None:
    """Of the result, and of the stages that ask for it."""
    build(engine, write(tmp_path / "scanner", {"Dockerfile": SCANNER}), "-t", "docker/buildkit-syft-scanner:stable-1")
    folder = write(tmp_path / "context", {"Dockerfile": """FROM busybox AS make
ARG BUILDKIT_SBOM_SCAN_STAGE=true
RUN echo stage > /name; echo result > /other
FROM scratch
COPY --from=make /other /name
"""})  # fmt: skip
    layout, files = tmp_path / "oci", tmp_path / "files"
    build(
        engine,
        folder,
        "--sbom=true",
        "--provenance=mode=max",
        "-o",
        f"type=oci,tar=false,dest={layout}",
        "-o",
        str(files),
    )
    result, stage, provenance = (blob(layout, entry) for entry in blob(layout, top(layout)["manifests"][1])["layers"])
    assert (result["predicate"], stage["predicate"]) == ({"name": "result"}, {"name": "stage"})
    assert "echo stage" in str(provenance["predicate"]["buildDefinition"]["internalParameters"]["buildConfig"])
    assert sorted(os.listdir(files)) == ["name", "provenance.json", "sbom-make.spdx.json", "sbom.spdx.json"]
    subject = {"name": "name", "digest": {"sha256": digest(b"result\n")[7:]}}
    assert json.loads((files / "sbom.spdx.json").read_text())["subject"] == [subject]


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "mode"), [("registry", "min"), ("local", "max"), ("inline", "min")])
def test_an_exported_cache_lets_another_engine_skip_all_stages(
    engine: Engine, tmp_path: Path, registry: str, kind: str, mode: str
) -> None:
    """Only `mode=max` also has the files of the first stage, for when the second one has changed."""
    folder = write(tmp_path / "context", {"Dockerfile": STAGES, "source": kind, "early": "1"})
    name = f"{registry}/app"
    to, source = {
        "registry": (f"ref={name}:cache", f"{name}:cache"),
        "local": (f"dest={tmp_path}/cache", f"type=local,src={tmp_path}/cache"),
        "inline": ("ignore-error=false", name),
    }[kind]
    message = ("-t", name, "--cache-to", f"type={kind},mode={mode},{to}", "--cache-from", source)
    build(engine, folder, *message, *["--push"] * (kind == "inline"))
    image, content = engine.json(f"/images/{name}/json")["Id"], engine.out("run", "--rm", name, "cat", "/made")
    forget(engine, name)
    output = build(engine, folder, *message)
    assert engine.json(f"/images/{name}/json")["Id"] == image
    assert "layers of [make" not in output
    assert engine.out("run", "--rm", name, "sh", "-c", "test ! -e /bin/vi && cat /made") == content
    forget(engine, name)
    build(engine, write(folder, {"early": "2"}), *message)
    assert (engine.out("run", "--rm", name, "cat", "/made") == content) == (mode == "max")
    forget(engine, name)
    settled_without_leaks(engine, besides=TRASH)


@pytest.mark.slow
def test_the_newest_cache_of_github_actions_is_used(engine: Engine, tmp_path: Path) -> None:
    """The token is not in the log."""
    write(tmp_path, {"Dockerfile": "FROM busybox\nRUN cat /proc/sys/kernel/random/uuid > /f\n"})
    with standing_in(engine.name), running_actions_cache() as url:
        cache = f"type=gha,url={url},token={TOKEN}"
        for _ in range(2):
            build(engine, tmp_path, "-t", "job", "--no-cache", "--cache-to", cache)
        image = engine.json("/images/job/json")["Id"]
        forget(engine, "job")
        build(engine, tmp_path, "-t", "job", "--cache-from", cache)
    assert engine.json("/images/job/json")["Id"] == image
    assert not any(TOKEN.encode() in path.read_bytes() for path in engine.data_root.glob("events.db*"))


@pytest.mark.slow
def test_a_damaged_cache_only_makes_its_steps_run_again(engine: Engine, tmp_path: Path) -> None:
    folder = write(tmp_path / "context", {"Dockerfile": "FROM busybox\nRUN echo whole > /f\n"})
    build(engine, folder, "-t", "whole", "--cache-to", f"type=local,dest={tmp_path}/cache")
    forget(engine, "whole")
    (layer,) = top(tmp_path / "cache")["layers"]
    (tmp_path / "cache/blobs" / layer["digest"].replace(":", "/")).write_bytes(bytes(layer["size"]))
    assert "ERROR" in build(engine, folder, "-t", "whole", "--cache-from", f"type=local,src={tmp_path}/cache")
    assert engine.out("run", "--rm", "whole", "cat", "/f") == "whole"


def test_a_build_is_reproducible(engine: Engine, tmp_path: Path) -> None:
    folder = write(tmp_path / "context", {"Dockerfile": "FROM busybox\nCOPY f /f\nRUN rm /bin/vi; cp f g\n", "f": ""})
    images = set()
    for time_s in (2000, 3000):
        os.utime(folder / "f", (time_s, time_s))
        output = "type=image,name=same,rewrite-timestamp=true"
        build(engine, folder, "--no-cache", "--build-arg", "SOURCE_DATE_EPOCH=1000", "-o", output)
        images.add(engine.json("/images/same/json")["Id"])
    assert len(images) == 1
    assert engine.out("run", "--rm", "same", "stat", "-c", "%Y", "f", "g") == "1000\n1000"


@pytest.mark.slow
def test_rewritten_layers_are_not_offered_as_a_cache(engine: Engine, tmp_path: Path) -> None:
    folder = write(tmp_path / "context", {"Dockerfile": "FROM busybox\nRUN touch /f\n"})
    output = "type=image,name=rewritten,rewrite-timestamp=true"
    progress = build(engine, folder, "--build-arg=SOURCE_DATE_EPOCH=1000", "--cache-to=type=inline", "-o", output)
    assert "gets no inline cache" in progress
    assert b"ishmael.cache" not in engine.request("GET", "/images/rewritten/get")[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--output=type=image,compression=lzma", 'unsupported compression type "lzma"'),
        (
            "--cache-to=type=s3,bucket=b,access_key_id=a,secret_access_key=s,session_token=t",
            "an s3 cache needs the attribute region",
        ),
        ("--cache-to=type=azblob,account_url=http://a", 'caches of the type "azblob" are not supported'),
        ("--cache-to=type=inline,cache-mounts=true", "an inline cache cannot have cache mounts"),
        ("--cache-to=127.0.0.1:1/cache", "connection refused"),
        ("--output=type=registry,name=127.0.0.1:1/app", "connection refused"),
        ("--attest=type=sbom,generator=busybox", "the scanner has written no attestation"),
    ],
)
def test_an_output_that_cannot_be_written_fails_the_build(
    engine: Engine, tmp_path: Path, option: str, message: str
) -> None:
    assert message in build(engine, write(tmp_path, {"Dockerfile": "FROM busybox\nCOPY . .\n"}), option, check=False)


@pytest.mark.slow
def test_a_base_image_is_looked_up_again_unless_the_user_has_named_one(engine: Engine, tmp_path: Path) -> None:
    def version(*options: str) -> str:
        engine.cli("build", *options, "-o", f"type=tar,dest={tmp_path}/out.tar", str(tmp_path / "context"))
        return subprocess.check_output(("tar", "-xOf", tmp_path / "out.tar", "version"), text=True)

    def publish(number: int) -> None:
        registry.push("base", "latest", image_of(layer_of({"version": b"%d" % number})))

    with standing_in(engine.name), running_registry(tmp_path / "registry") as registry:
        base, images = f"{registry.address}/base", engine.out("images", "-q")
        write(tmp_path / "context", {"Dockerfile": f"FROM {base}"})
        for number in (1, 2, 1):
            publish(number)
            assert version() == str(number)
        assert engine.out("images", "-q") == images
        engine.cli("pull", base)
        publish(3)
        assert (version(), version("--pull"), version()) == ("1", "3", "1")
        engine.cli("rmi", base)
    engine.restart()
    assert version() == "3", "without a network"
    assert engine.cli("build", "--pull", str(tmp_path / "context"), check=False).returncode


@pytest.mark.slow
@pytest.mark.parametrize("sharing", ["shared", "private"])
def test_cache_mounts_are_exported_and_imported_on_request(
    engine: Engine, tmp_path: Path, registry: str, sharing: str
) -> None:
    """Also through a build whose steps are all cached, and through one that fails."""
    mount = f"--mount=type=cache,target=/c,uid=65534,mode=700,sharing={sharing}"
    dockerfile = f"FROM busybox\nUSER nobody\nARG N\nRUN {mount} touch /c/$N && echo has $(ls /c). && test $N != 4\n"
    folder, cache = write(tmp_path / "context", {"Dockerfile": dockerfile}), f"type=registry,ref={registry}/cache"

    def on_a_fresh_runner(number: int, request: str = ",cache-mounts=true") -> str:
        engine.post("/build/prune?all=1")
        options = (f"--build-arg=N={number}", f"--cache-from={cache}", f"--cache-to={cache}{request}")
        return build(engine, folder, *options, check=number != 4)

    on_a_fresh_runner(1, request="")
    assert "has 2." in on_a_fresh_runner(2)
    assert "has 2 3." in on_a_fresh_runner(3)
    assert "layers of the cache mount" not in on_a_fresh_runner(3)
    assert "has 2 3 4." in on_a_fresh_runner(4)
    assert "has 2 3 4 5." in on_a_fresh_runner(5)
    assert "has 6." in build(engine, folder, "--build-arg=N=6", f"--cache-from={cache}", "--no-cache")
    engine.post("/build/prune?all=1")
    settled_without_leaks(engine, besides=TRASH)


@pytest.mark.parametrize("platforms", ["linux/amd64", "linux/arm64,linux/amd64"])
def test_an_undo_restores_the_manifests_of_images_that_were_built_again(
    engine: Engine, tmp_path: Path, platforms: str
) -> None:
    def manifests() -> list[tuple[str, bool]]:
        return [(row["ID"], row["Available"]) for row in engine.json("/images/former/json?manifests=1")["Manifests"]]

    folder = write(tmp_path, {"Dockerfile": f"FROM scratch\nCOPY Dockerfile /{platforms}\n"})
    build(engine, folder, "--platform", platforms, "--annotation", "build=1", "-t", "former")
    before = manifests()
    engine.cli("rmi", "former")
    build(engine, folder, "--platform", platforms, "--annotation", "build=2", "-t", "latter")
    engine.post("/undo/restore?name=former")
    assert manifests() == before
    engine.cli("rmi", "former", "latter")
    engine.forget()


def test_an_undo_by_name_restores_all_platforms(engine: Engine, tmp_path: Path) -> None:
    folder = write(tmp_path, {"Dockerfile": "FROM scratch\nCOPY Dockerfile /undone\n"})
    build(engine, folder, "--platform", "linux/arm64,linux/amd64", "-t", "undone")
    engine.cli("rmi", "undone")
    engine.post("/undo/restore?name=undone")
    for architecture in ("amd64", "arm64"):
        platform = urllib.parse.quote(json.dumps({"os": "linux", "architecture": architecture}))
        assert engine.json(f"/images/undone/json?platform={platform}")["Architecture"] == architecture


@pytest.mark.parametrize("platform", ["linux/amd64", "linux/arm64"])
def test_a_prune_leaves_an_index_of_which_a_container_uses_one_platform(
    engine: Engine, tmp_path: Path, platform: str
) -> None:
    folder = write(tmp_path, {"Dockerfile": "FROM scratch\nCOPY Dockerfile /\nLABEL pruned=1\n"})
    build(engine, folder, "--platform", "linux/arm64,linux/amd64", "-t", "used")
    container = engine.out("create", "--platform", platform, "used", "true")
    engine.cli("image", "prune", "--all", "--force", "--filter", "label=pruned")
    engine.cli("rm", container)
    assert all(row["Available"] for row in engine.json("/images/used/json?manifests=1")["Manifests"])
