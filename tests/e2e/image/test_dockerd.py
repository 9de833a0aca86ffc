"""Images are exchanged between this engine and Debian's dockerd, by registry and by archive: identifiers, digests, and
every file with its attributes stay the same."""

import hashlib
import io
import json
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.certificates import Authority
from tests.support.commands.registries import pushed, registry_beside, remove_all
from tests.support.engine import Engine, running_engine
from tests.support.images import TestImage, add, busybox_layer, image_of, layer_of
from tests.support.network.neighbour_host import HOST_ADDRESS, neighbour
from tests.support.servers.dockerd import Dockerd, running_dockerd

pytestmark = pytest.mark.root
CAPABILITY = "SCHILY.xattr.security.capability"
CAP_NET_BIND = "\x01\0\0\2\0\4\0\0\0\0\0\0\0\0\0\0\0\0\0\0"
ENGINES_OWN = (".dockerenv", "dev", "etc", "proc", "sys")
"""Files that an engine creates in every container; their times differ."""
INSECURE = ("--insecure-registry", f"{HOST_ADDRESS}/32")


def odd_files() -> bytes:
    """Return a layer with every kind of file and attribute."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=tarfile.PAX_FORMAT) as tar:
        add(tar, "odd", mode=0o755, kind=tarfile.DIRTYPE)
        add(tar, "odd/one", b"one", 0o640)
        add(tar, "odd/two", kind=tarfile.LNKTYPE, link="odd/one")
        add(tar, "odd/link", kind=tarfile.SYMTYPE, link="../nowhere")
        add(tar, "odd/fifo", kind=tarfile.FIFOTYPE)
        add(tar, "odd/" + "long" * 40, b"long")
        add(tar, "odd/näme", b"name")
        for name, mode, fields in (
            ("odd/setuid", 0o4755, {"uid": 1000, "gid": 70_000}),
            ("odd/sparse", 0o644, {"uid": 3_000_000, "gid": 1}),
            ("odd/capable", 0o755, {"pax_headers": {CAPABILITY: CAP_NET_BIND}}),
            ("odd/old", 0o644, {"mtime": 981_173_106}),
        ):
            entry = tarfile.TarInfo(name)
            entry.mode, entry.size = mode, 3 << 20 if name == "odd/sparse" else 0
            for field, value in fields.items():
                setattr(entry, field, value)
            tar.addfile(entry, io.BytesIO(bytes(entry.size)))
        device = tarfile.TarInfo("odd/null")
        device.type, device.devmajor, device.devminor, device.mode = tarfile.CHRTYPE, 1, 3, 0o666
        tar.addfile(device)
    return out.getvalue()


BELOW = layer_of({"gone": b"1", "dir": None, "dir/hidden": b"2", "dir/too": b"3", "kept": b"4", "was-dir": None})
ABOVE = layer_of({".wh.gone": b"", "dir": None, "dir/.wh..wh..opq": b"", "dir/new": b"5", "was-dir": b"a file"})
LAYERS = (busybox_layer(), BELOW, ABOVE, odd_files())


@pytest.fixture(scope="module")
def module_engine() -> Iterator[Engine]:
    with running_engine(*INSECURE) as engine:
        yield engine


@pytest.fixture
def images(engine: Engine) -> Iterator[Engine]:
    yield engine
    remove_all(engine)


@pytest.fixture(scope="module")
def dockerd(module_engine: Engine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dockerd]:
    place = tmp_path_factory.mktemp("dockerd")
    with neighbour(module_engine) as other_host, running_dockerd(other_host.name, place, *INSECURE) as running:
        yield running


def identity(docker: Engine | Dockerd, name: str) -> tuple[str, list[str]]:
    """Return the ids of the image and of its layers."""
    inspected = json.loads(docker.out("inspect", name))[0]
    return inspected["Id"], inspected["RootFS"]["Layers"]


def files_of(docker: Engine | Dockerd, name: str, place: Path) -> dict[str, Any]:
    """Return all files that a container of the image sees. Names of the same file are marked as such."""
    container = docker.out("create", "--network", "none", name, "true")
    docker.out("export", "-o", str(place), container)
    docker.out("rm", container)
    files: dict[str, Any] = {}
    names: dict[str, set[str]] = {}
    with tarfile.open(place) as tar:
        for entry in tar:
            if entry.name.rstrip("/") in ENGINES_OWN or entry.name.startswith(
                tuple(f"{prefix}/" for prefix in ENGINES_OWN)
            ):
                continue
            names.setdefault(entry.linkname if entry.islnk() else entry.name, set()).add(entry.name)
            if not entry.islnk():
                file = tar.extractfile(entry) if entry.isreg() else None
                files[entry.name] = (
                    entry.type, entry.mode & 0o7777, entry.uid, entry.gid, entry.size, entry.mtime, entry.linkname,
                    hashlib.sha256(file.read()).hexdigest() if file else "", entry.devmajor, entry.devminor,
                    entry.pax_headers.get(CAPABILITY),
                )  # fmt: skip
    assert files["odd/capable"][-1] == CAP_NET_BIND
    return {name: (sorted(names[first]), files[first]) for first in names for name in names[first]}


@pytest.mark.parametrize("guarded", [pytest.param(False, marks=pytest.mark.slow), True])
def test_digests_are_preserved_through_a_registry_and_dockerd(
    images: Engine, dockerd: Dockerd, tmp_path: Path, guarded: bool
) -> None:
    """Pushed, pulled by dockerd, pushed by it, and pulled again. guarded: with TLS and
    a password, where dockerd compresses the layers again that it does not mount."""
    image = image_of(*LAYERS)
    options: dict[str, Any] = {}
    if guarded:
        crt, key = Authority(tmp_path / "trust").issue("server", HOST_ADDRESS)
        options = {"users": {"jonah": "whale"}, "tls": {"certificate": str(crt), "key": str(key)}}
    archive = tmp_path / "image.tar"
    archive.write_bytes(image.docker_archive("mine"))
    images.cli("load", "-q", "-i", str(archive))
    with registry_beside(images, tmp_path / "registry", host=HOST_ADDRESS, **options) as registry:
        if guarded:
            for docker in (images, dockerd):
                assert "Login Succeeded" in docker.out("login", "-u", "jonah", "-p", "whale", registry.address)
        our_image, their_image = f"{registry.address}/ours:v1", f"{registry.address}/theirs:v1"
        images.cli("tag", "mine", our_image)
        manifest_digest = pushed(images.out("push", our_image))
        assert f"Digest: {manifest_digest}" in dockerd.out("pull", our_image)
        assert identity(dockerd, our_image) == identity(images, our_image) == (image.image_id, image.diff_ids)
        assert files_of(images, our_image, tmp_path / "a.tar") == files_of(dockerd, our_image, tmp_path / "b.tar")
        dockerd.out("tag", our_image, their_image)
        again = pushed(dockerd.out("push", their_image))
        assert guarded or again == manifest_digest
        remove_all(images)
        assert f"Digest: {again}" in images.out("pull", their_image)
        assert identity(images, their_image) == (image.image_id, image.diff_ids)
        for docker in (images, dockerd):
            docker.out("logout", registry.address)
    dockerd.out("rmi", our_image, their_image)


@pytest.mark.slow
def test_an_image_made_by_dockerd_is_pulled_and_pushed_unchanged(
    images: Engine, dockerd: Dockerd, tmp_path: Path
) -> None:
    """Imported by dockerd, pushed, pulled, and pushed by this engine."""
    source = tmp_path / "root.tar"
    source.write_bytes(odd_files())
    dockerd.out("import", "-m", "made by dockerd", "-c", 'CMD ["/bin/true"]', str(source), "theirs")
    with registry_beside(images, tmp_path / "registry", host=HOST_ADDRESS) as registry:
        their_image, our_image = f"{registry.address}/theirs:v1", f"{registry.address}/ours:v1"
        dockerd.out("tag", "theirs", their_image)
        manifest_digest = pushed(dockerd.out("push", their_image))
        assert f"Digest: {manifest_digest}" in images.out("pull", their_image)
        assert identity(images, their_image) == identity(dockerd, their_image)
        history = "history", "--no-trunc", "--format", "{{.ID}} {{.CreatedAt}} {{.CreatedBy}} {{.Size}} {{.Comment}}"
        assert images.out(*history, their_image) == dockerd.out(*history, their_image)
        images.cli("tag", their_image, our_image)
        assert pushed(images.out("push", our_image)) == manifest_digest
    dockerd.out("rmi", "theirs", their_image)


@pytest.mark.slow
@pytest.mark.parametrize("image", [image_of(*LAYERS), image_of(*LAYERS, oci=True)])
def test_ids_are_preserved_through_archives_and_dockerd(
    images: Engine, dockerd: Dockerd, tmp_path: Path, image: TestImage
) -> None:
    """Loaded, saved, loaded by dockerd, saved by it, and loaded again."""
    first, second, third = (tmp_path / f"{number}.tar" for number in range(3))
    first.write_bytes(image.oci_archive("docker.io/library/mine:v1"))
    images.cli("load", "-q", "-i", str(first))
    images.cli("save", "-o", str(second), "mine:v1")
    assert "Loaded image: mine:v1" in dockerd.out("load", "-i", str(second))
    assert identity(dockerd, "mine:v1") == (image.image_id, image.diff_ids)
    assert files_of(images, "mine:v1", tmp_path / "a.tar") == files_of(dockerd, "mine:v1", tmp_path / "b.tar")
    dockerd.out("save", "-o", str(third), "mine:v1")
    remove_all(images)
    assert "Loaded image: mine:v1" in images.out("load", "-i", str(third))
    assert identity(images, "mine:v1") == (image.image_id, image.diff_ids)
    assert images.out("run", "--rm", "mine:v1", "cat", "/kept") == "4"
    dockerd.out("rmi", "mine:v1")
