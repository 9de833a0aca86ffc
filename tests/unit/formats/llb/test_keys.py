"""Keys of steps: what changes them, and what does not."""

import msgspec
import pytest

from engine.formats.llb.graph import Vertex, vertex
from engine.formats.llb.keys import Ingredients, Key, Selection, identity, recipe, source_ingredients
from engine.formats.llb.operations import (
    NONE,
    CacheOptions,
    Copy,
    Exec,
    File,
    FileAction,
    HostAddress,
    Input,
    Mount,
    MountType,
    NamedUser,
    Owner,
    Platform,
    Process,
    ProxyEnv,
    Source,
    User,
)

BASE, FILES = Input(digest="sha256:base"), Input(digest="sha256:files")
PROCESS = Process(args=("make",), cwd="/")


def run(process: Process = PROCESS, *mounts: Mount, platform: Platform | None = None) -> Vertex:
    return vertex(Exec(process=process, mounts=(Mount(dest="/"), *mounts)), (BASE, FILES), platform)


def copying(**fields: object) -> Vertex:
    copy = msgspec.structs.replace(Copy(src="/a/b.c", dest="/x"), **fields)
    return vertex(File(actions=(FileAction(input=0, secondary_input=1, copy=copy),)), (BASE, FILES))


@pytest.mark.parametrize(
    "changes",
    [
        {"proxy_env": ProxyEnv(http_proxy="http://proxy")},
        {"extra_hosts": (HostAddress(host="db", ip="10.0.0.2"),)},
        {"cgroup_parent": "/build"},
    ],
)
def test_settings_that_do_not_change_a_result_are_not_in_its_key(changes: dict[str, object]) -> None:
    """The same instruction with the same tree has the same key."""
    with_hosts = msgspec.structs.replace(PROCESS, extra_hosts=(HostAddress(host="db", ip="10.0.0.1"),))
    base = with_hosts if "extra_hosts" in changes else PROCESS
    assert recipe(run(msgspec.structs.replace(base, **changes))) == recipe(run(base))


@pytest.mark.parametrize("changes", [{"args": ("test",)}, {"env": ("A=1",)}, {"cwd": "/b"}, {"user": "me"}])
def test_everything_visible_to_a_process_is_in_its_key(changes: dict[str, object]) -> None:
    assert recipe(run(msgspec.structs.replace(PROCESS, **changes))) != recipe(run())
    assert recipe(run(platform=Platform(os="linux", architecture="arm64"))) != recipe(run())


def test_a_mount_without_an_output_is_keyed_by_its_files_and_the_root_by_its_step() -> None:
    mount = Mount(dest="/src", input=1, selector="/sub", readonly=True, output=NONE)
    assert [reading.selections for reading in recipe(run(PROCESS, mount)).readings] == [
        (),
        (Selection(path="/sub", follow_symlink=True),),
    ]
    written = msgspec.structs.replace(mount, readonly=False, output=1)
    assert recipe(run(PROCESS, written)).readings[1].selections == ()


def test_the_folder_of_a_cache_mount_does_not_count() -> None:
    first, other = (
        Mount(dest="/c", input=NONE, output=NONE, type=MountType.CACHE, cache=CacheOptions(id=name)) for name in "ab"
    )
    assert recipe(run(PROCESS, first)) == recipe(run(PROCESS, other))


def test_only_the_base_name_of_a_copys_source_is_in_its_key() -> None:
    first, second = recipe(copying()), recipe(copying(src="/other/b.c"))
    assert first.operation == second.operation
    assert first.readings[1].selections == (Selection(path="/a/b.c"),)
    assert recipe(copying(src="/a/c.c")).operation != first.operation
    assert recipe(copying(mode=0o600)).operation != first.operation


def test_an_owner_given_by_name_adds_the_passwd_file_to_the_key() -> None:
    owner = Owner(user=User(by_name=NamedUser(name="bob", input=1)))
    paths = [selection.path for selection in recipe(copying(owner=owner)).readings[1].selections]
    assert paths == ["/a/b.c", "/etc/passwd"]


def test_a_source_is_keyed_by_what_it_resolves_to() -> None:
    def image(mode: str) -> Vertex:
        return vertex(Source(identifier="docker-image://a", attributes={"image.resolvemode": mode}))

    assert source_ingredients(image("pull"), "sha256:1").key == source_ingredients(image("local"), "sha256:1").key
    assert source_ingredients(image("pull"), "sha256:1").key != source_ingredients(image("pull"), "sha256:2").key
    first, other = (vertex(Source(identifier=f"git://host/repo#{name}")) for name in ("main:docs", "v1:docs"))
    assert source_ingredients(first, "c0ffee").key == source_ingredients(other, "c0ffee").key
    assert source_ingredients(vertex(Source(identifier="git://host/repo#main")), "c0ffee").key != (
        source_ingredients(first, "c0ffee").key
    )


def test_keys_are_the_same_on_every_machine() -> None:
    ingredients = Ingredients(operation="sha256:a", inputs=("b", "c"))
    assert ingredients.key == "sha256:0fe12a691d5df100f6d876d944ac044d5fbd30018b86026d77a34dccbc487b90"
    assert ingredients.key != Ingredients(operation="sha256:a", inputs=("bc",)).key


def test_a_step_that_ran_again_has_another_identity() -> None:
    key = Key("sha256:k")
    assert identity(key, 0) == identity(key, 0)
    assert len({identity(key, 0), identity(key, 1), identity(key, 0, "run 7")}) == 3


def test_the_key_covers_which_file_goes_to_which_destination() -> None:
    def operations(*sources: str) -> set[str]:
        pairs = list(zip(sources, ("/x", "/y"), strict=True))
        mounts = tuple(Mount(selector=source, dest=dest, readonly=True, output=NONE) for source, dest in pairs)
        actions = tuple(FileAction(input=NONE, copy=Copy(src=source, dest=dest)) for source, dest in pairs)
        both = (Exec(process=Process(), mounts=mounts), File(actions=actions))
        return {recipe(vertex(operation, [Input()])).operation for operation in both}

    assert operations("/a/f", "/b/f").isdisjoint(operations("/b/f", "/a/f"))
