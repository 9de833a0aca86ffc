"""`-v`, `--mount`, `--tmpfs`, `--volumes-from` and VOLUME are interpreted as in Docker."""

from typing import Any

import msgspec
import pytest

from engine.aggregates.container.mount_rules import following_data_root, from_mount, mount_points, parse_bind
from engine.aggregates.container.state import ContainerState, with_mount_secrets
from engine.aggregates.values.container.config import ContainerConfig, HostConfig, Mount
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.volume.secrets import split_mounts
from engine.lib.errors import Reason, Rejected

NEW = "f" * 64


def nobody(name: str) -> tuple[MountPoint, ...]:
    raise Rejected(Reason.NOT_FOUND, f"No such container: {name}")


def points(config: dict | None = None, *, mounts_of=nobody, **host: Any) -> dict[str, MountPoint]:
    mount_points_found = mount_points(
        ContainerConfig(**(config or {})), HostConfig(**host), new_name=lambda: NEW, mounts_of=mounts_of
    )
    assert len({point.destination for point in mount_points_found}) == len(mount_points_found)
    return {point.destination: point for point in mount_points_found}


def bind(destination: str, source: str, **fields: Any) -> MountPoint:
    defaults = {"type": "bind", "create_source": True, "propagation": "rprivate"}
    return MountPoint(destination=destination, source=source, **(defaults | fields))


def volume(destination: str, name: str, **fields: Any) -> MountPoint:
    defaults = {"type": "volume", "driver": "local", "mode": "z", "copy_up": True}
    return MountPoint(destination=destination, name=name, **(defaults | fields))


@pytest.mark.parametrize(
    ("spec", "point"),
    [
        ("/a:/b", bind("/b", "/a")),
        ("/a/../c//d/:/b/", bind("/b", "/c/d")),
        ("/a:/b:ro", bind("/b", "/a", rw=False, mode="ro")),
        ("/a:/b:rw,z", bind("/b", "/a", mode="rw,z")),
        ("/a:/b:rshared,Z", bind("/b", "/a", propagation="rshared", mode="rshared,Z")),
        ("/a:/b:cached", bind("/b", "/a", mode="cached")),
        ("/a:/b:", bind("/b", "/a")),
        ("data:/b", volume("/b", "data")),
        ("data:/b:ro", volume("/b", "data", rw=False, mode="ro")),
        ("data:/b:nocopy", volume("/b", "data", copy_up=False, mode="nocopy")),
        ("data.1_x-y:/b", volume("/b", "data.1_x-y")),
    ],
)
def test_a_bind_is_read_as_docker_reads_it(spec: str, point: MountPoint) -> None:
    assert parse_bind(spec, "", lambda: "made") == point


def test_a_destination_alone_is_a_volume_without_a_name() -> None:
    """docker-py sends `volumes=["/b"]` in this form."""
    point = parse_bind("/b/", "", lambda: "made")
    assert (point.type, point.destination, point.name, point.anonymous) == ("volume", "/b", "made", True)
    for spec in ("b", "/", ""):
        with pytest.raises(Rejected, match="invalid volume specification"):
            parse_bind(spec, "", lambda: "made")


def test_the_volume_driver_applies_only_to_volumes() -> None:
    assert parse_bind("data:/b", "nfs", lambda: "made").driver == "nfs"
    assert parse_bind("/a:/b", "nfs", lambda: "made").driver == ""


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        (":/b", "invalid volume specification: ':/b'"),
        ("/a:", "invalid volume specification: '/a:'"),
        ("a:/b:ro:x", "invalid volume specification: 'a:/b:ro:x'"),
        ("/a:ro", "invalid volume specification: '/a:ro'"),
        ("/a:/b:fish", "invalid mode: fish"),
        ("/a:/b:ro,rw", "invalid mode: ro,rw"),
        ("/a:/b:z,Z", "invalid mode: z,Z"),
        ("/a:/b:shared,slave", "invalid mode: shared,slave"),
        ("/a:/b:cached,delegated", "invalid mode: cached,delegated"),
        ("/a:/b:ro,ro", "invalid mode: ro,ro"),
        ("/a:/b:ro,", "invalid mode: ro,"),
        (
            "/a:b",
            "invalid volume specification: '/a:b': invalid mount config for type \"bind\": "
            "invalid mount path: 'b' mount path must be absolute",
        ),
        (
            "a:/",
            "invalid volume specification: 'a:/': invalid mount config for type \"volume\": "
            "invalid specification: destination can't be '/'",
        ),
        (
            "/a:/..",
            "invalid volume specification: '/a:/..': invalid mount config for type \"bind\": "
            "invalid specification: destination can't be '/'",
        ),
        (
            "./a:/b",
            'create ./a: "./a" includes invalid characters for a local volume name, only "[a-zA-Z0-9][a-zA-Z0-9_.-]" '
            "are allowed. If you intended to pass a host directory, use absolute path",
        ),
        (
            "data:/b:rshared",
            "invalid volume specification: 'data:/b:rshared': invalid mount config for type \"volume\": "
            "field BindOptions must not be specified",
        ),
        (
            "/a:/b:nocopy",
            "invalid volume specification: '/a:/b:nocopy': invalid mount config for type \"bind\": "
            "field VolumeOptions must not be specified",
        ),
    ],
)
def test_a_bind_is_refused_with_dockers_message(spec: str, message: str) -> None:
    with pytest.raises(Rejected) as caught:
        parse_bind(spec, "", lambda: "made")
    reason = Reason.INVALID if "local volume name" in str(message) else Reason.SYSTEM
    assert (caught.value.reason, caught.value.message) == (reason, message)


def read(text: str) -> MountPoint:
    return from_mount(msgspec.json.decode(text, type=Mount), lambda: NEW)


@pytest.mark.parametrize(
    ("text", "point"),
    [
        (
            '{"Type": "bind", "Source": "/a", "Target": "/b/"}',
            bind("/b", "/a", create_source=False, from_spec=True),
        ),
        (
            '{"Type": "bind", "Source": "/a", "Target": "/b", "ReadOnly": true, '
            '"BindOptions": {"Propagation": "slave", "NonRecursive": true, "CreateMountpoint": true}}',
            bind("/b", "/a", rw=False, propagation="slave", non_recursive=True, from_spec=True),
        ),
        ('{"Type": "volume", "Source": "data", "Target": "/b"}', volume("/b", "data", from_spec=True)),
        ('{"Type": "volume", "Target": "/b"}', volume("/b", NEW, anonymous=True, from_spec=True)),
        (
            '{"Type": "volume", "Source": "data", "Target": "/b", "VolumeOptions": {"NoCopy": true, '
            '"Labels": {"a": "b"}, "Subpath": "s", "DriverConfig": {"Name": "nfs", "Options": {"o": "1"}}}}',
            volume(
                "/b",
                "data",
                from_spec=True,
                copy_up=False,
                volume_labels={"a": "b"},
                subpath="s",
                driver="nfs",
                volume_options={"o": "1"},
            ),
        ),
        (
            '{"Type": "tmpfs", "Target": "/b", "TmpfsOptions": {"SizeBytes": 65536, "Mode": 1023, '
            '"Options": [["noexec"]]}}',
            MountPoint(type="tmpfs", destination="/b", options=("mode=1777", "size=65536", "noexec"), from_spec=True),
        ),
    ],
)
def test_a_mount_is_read_as_docker_reads_it(text: str, point: MountPoint) -> None:
    assert read(text) == point


@pytest.mark.parametrize(
    ("kind", "fields", "message"),
    [
        ("image", '"Target": "/b"', "field Source must not be empty"),
        (
            "image",
            '"Source": "i", "Target": "/b", "ImageOptions": {"Subpath": "../x"}',
            "subpath must be a relative path within the volume",
        ),
        (
            "volume",
            '"Source": "vol", "Target": "/b", "VolumeOptions": {"Subpath": "a/../../x"}',
            "subpath must be a relative path within the volume",
        ),
        (
            "volume",
            '"Source": "vol", "Target": "/b", "VolumeOptions": {"Subpath": "/x"}',
            "subpath must be a relative path within the volume",
        ),
        (
            "volume",
            '"Target": "/b", "VolumeOptions": {"Subpath": "x"}',
            "must not set Subpath when using anonymous volumes",
        ),
        ("tmpfs", '"Target": "/b", "TmpfsOptions": {"Options": [["uid", "5"]]}', "invalid option: uid"),
        ("odd", '"Target": "/b"', "mount type unknown"),
        ("bind", '"Source": "/a"', "field Target must not be empty"),
        ("bind", '"Source": "/a", "Target": "b"', "invalid mount path: 'b' mount path must be absolute"),
        ("bind", '"Source": "/a", "Target": "/"', "invalid specification: destination can't be '/'"),
        ("bind", '"Target": "/b"', "field Source must not be empty"),
        ("bind", '"Source": "a", "Target": "/b"', "invalid mount path: 'a' mount path must be absolute"),
        ("bind", '"Source": "/a", "Target": "/b", "VolumeOptions": {}', "field VolumeOptions must not be specified"),
        (
            "bind",
            '"Source": "/a", "Target": "/b", "BindOptions": {"Propagation": "odd"}',
            "invalid propagation mode: odd",
        ),
        (
            "bind",
            '"Source": "/a", "Target": "/b", "BindOptions": {"ReadOnlyNonRecursive": true}',
            "mount source is ReadOnlyNonRecursive but not ReadOnly",
        ),
        (
            "bind",
            '"Source": "/a", "Target": "/b", "ReadOnly": true, '
            '"BindOptions": {"ReadOnlyNonRecursive": true, "ReadOnlyForceRecursive": true}',
            "ReadOnlyForceRecursive and ReadOnlyNonRecursive cannot both be set",
        ),
        ("volume", '"Target": "/b", "BindOptions": {}', "field BindOptions must not be specified"),
        ("tmpfs", '"Target": "/b", "Source": "/a"', "field Source must not be specified"),
        ("tmpfs", '"Target": "/b", "BindOptions": {}', "field BindOptions must not be specified"),
        ("fish", '"Target": "/b"', "mount type unknown"),
    ],
)
def test_a_mount_is_refused_with_dockers_message(kind: str, fields: str, message: str) -> None:
    with pytest.raises(Rejected) as caught:
        read(f'{{"Type": "{kind}", {fields}}}')
    assert caught.value.message == f'invalid mount config for type "{kind}": {message}'


@pytest.mark.parametrize("kind", ["npipe", "cluster"])
def test_a_known_mount_type_that_the_engine_lacks_is_reported_as_not_implemented(kind: str) -> None:
    with pytest.raises(Rejected, match=f"mounts of type {kind} are not implemented") as caught:
        read(f'{{"Type": "{kind}", "Target": "/b"}}')
    assert caught.value.reason is Reason.NOT_IMPLEMENTED


def test_a_volume_declared_by_the_image_becomes_an_anonymous_volume() -> None:
    assert points({"volumes": {"/data/": {}}}) == {
        "/data": MountPoint(type="volume", destination="/data", name=NEW, driver="local", anonymous=True, copy_up=True)
    }


def test_any_explicit_mount_overrides_a_volume_of_the_image() -> None:
    config = {"volumes": {"/a": {}, "/b": {}, "/c": {}}}
    mount_points_found = points(
        config, binds=("/x:/a",), mounts=(Mount(type="tmpfs", target="/b"),), tmpfs={"/c": "size=1m"}
    )
    assert {path: point.type for path, point in mount_points_found.items()} == {
        "/a": "bind",
        "/b": "tmpfs",
        "/c": "tmpfs",
    }
    assert mount_points_found["/c"].options == ("size=1m",)


@pytest.mark.parametrize(
    "host",
    [
        {"binds": ("/x:/a", "/y:/a/")},
        {"binds": ("/x:/a",), "mounts": (Mount(type="tmpfs", target="/a"),)},
        {"binds": ("/x:/a",), "tmpfs": {"/a": ""}},
    ],
)
def test_a_destination_is_mounted_once(host: dict) -> None:
    with pytest.raises(Rejected, match="Duplicate mount point: /a"):
        points(**host)


DONOR = (
    volume("/data", "data", anonymous=True),
    bind("/conf", "/etc", rw=False),
    MountPoint(type="tmpfs", destination="/tmp"),
)


@pytest.mark.parametrize(
    ("mode", "writable"), [("", True), (":rw", True), (":ro", False), (":z", True), (":ro,z", False)]
)
def test_the_mounts_of_another_container_come_without_its_tmpfs(mode: str, writable: bool) -> None:
    mount_points_found = points(
        volumes_from=(f"donor{mode}",), mounts_of=lambda name: DONOR if name == "donor" else nobody(name)
    )
    assert set(mount_points_found) == {"/data", "/conf"}
    assert (mount_points_found["/data"].rw, mount_points_found["/conf"].rw) == (writable, False)
    assert mount_points_found["/data"].anonymous, "as in Docker, `rm -v` of the last user removes the volume"
    assert not mount_points_found["/data"].copy_up, "the files of this image must not fill another container's volume"


def test_a_containers_own_mount_overrides_one_from_volumes_from() -> None:
    mount_points_found = points(volumes_from=("donor",), binds=("/mine:/data",), mounts_of=lambda name: DONOR)
    assert mount_points_found["/data"].source == "/mine"


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("", "volumes-from specification cannot be an empty string"),
        ("donor:fish", "invalid mode: fish"),
        ("donor:rshared", "invalid mode: rshared"),
        ("donor:nocopy", "invalid mode: nocopy"),
        ("stranger", "No such container: stranger"),
    ],
)
def test_volumes_from_is_refused_with_dockers_message(spec: str, message: str) -> None:
    with pytest.raises(Rejected) as caught:
        points(volumes_from=(spec,))
    assert caught.value.message == message


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("foo=1m", 'invalid tmpfs option ["foo" "1m"]'),
        ("size", 'invalid tmpfs option ["size"]'),
        ("size=1m,bind", 'invalid tmpfs option ["bind"]'),
        ("mode=700,ro=1", 'invalid tmpfs option ["ro" "1"]'),
    ],
)
def test_options_of_a_tmpfs_are_refused_with_dockers_message(options: str, message: str) -> None:
    with pytest.raises(Rejected) as caught:
        points(tmpfs={"/t": options})
    assert (caught.value.reason, caught.value.message) == (Reason.INVALID, message)


@pytest.mark.parametrize(("mode", "propagation"), [("", "rslave"), (":rslave", "rslave"), (":rshared", "rshared")])
def test_a_bind_with_the_data_root_follows_the_mounts_of_the_host(mode: str, propagation: str) -> None:
    binds = (f"/var:/host{mode}",)
    point = following_data_root(points(binds=binds)["/host"], HostConfig(binds=binds), "/var/lib/ishmael")
    assert point.propagation == propagation


def test_the_password_of_a_mount_is_masked_in_the_state_and_restored_for_the_start() -> None:
    driver = {"Name": "local", "Options": {"type": "cifs", "o": "password=hunter2"}}
    mount = msgspec.convert({"Type": "volume", "Target": "/a", "VolumeOptions": {"DriverConfig": driver}}, Mount)
    masked, secrets = split_mounts([mount])
    assert b"hunter2" not in msgspec.json.encode(masked)
    encrypted = EncryptedValue(owner="container:c", box=msgspec.json.encode(secrets))
    state = ContainerState(container_id="c", host=HostConfig(mounts=masked), mount_secrets=encrypted)
    assert with_mount_secrets(state, lambda value: value.box).host == HostConfig(mounts=(mount,))


def test_a_relative_volume_of_an_image_is_below_the_root() -> None:
    config = ContainerConfig(volumes={"data": {}})
    (point,) = mount_points(config, HostConfig(), new_name=lambda: "new", mounts_of=nobody)
    assert point.destination == "/data"
