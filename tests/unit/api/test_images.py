"""`/images`: lists, names, removal and pruning."""

import io
import json
import tarfile
import urllib.parse
from pathlib import Path
from typing import Any

import pytest

from engine.aggregates.container.commands import (
    RemoveContainer,
    ReportRemoved,
)
from engine.aggregates.image.image import RemoveImage, RequireImage
from engine.aggregates.values.ids import short
from engine.lib.errors import Rejected
from tests.support.images import (
    OTHER_ARCHITECTURE,
    add,
    image_of,
    layer_of,
)
from tests.support.parts.image_api import blob_sizes, container, pulled
from tests.support.served_engine import running_engine

pytestmark = pytest.mark.root

BASE = layer_of({"bin": None, "bin/sh": b"#!" + bytes(1000)})
TOP = layer_of({"etc": None, "etc/motd": b"hello\n"})


def query(**filters: Any) -> str:
    return urllib.parse.urlencode({"filters": json.dumps(filters)})


async def test_a_list_shows_names_sizes_and_users(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        first, two = image_of(BASE, Labels={"a": "b"}), image_of(BASE, TOP)
        manifest_digest = await pulled(engine, "alpine:3", first)
        await pulled(engine, "busybox", two)
        await container(engine, "alpine:3")
        _, images = await engine.ask("GET", "/images/json?shared-size=1")
        by_id = {image["Id"]: image for image in images}
        shared = 1002 + blob_sizes(first.manifest)[1]
        assert by_id[first.image_id] == {
            "Containers": 1,
            "Created": 0,
            "Descriptor": {"mediaType": first.media_type, "digest": manifest_digest, "size": len(first.manifest)},
            "Id": first.image_id,
            "Labels": {"a": "b"},
            "ParentId": "",
            "RepoDigests": [f"alpine@{manifest_digest}"],
            "RepoTags": ["alpine:3"],
            "SharedSize": shared,
            "Size": 1002 + sum(blob_sizes(first.manifest)),
        }
        assert by_id[two.image_id]["Size"] == 1008 + sum(blob_sizes(two.manifest))
        assert by_id[two.image_id]["SharedSize"] == shared
        _, images = await engine.ask("GET", "/v1.43/images/json")
        assert {(image["VirtualSize"], image["Containers"], image["SharedSize"]) for image in images} == {
            (by_id[first.image_id]["Size"], -1, -1),
            (by_id[two.image_id]["Size"], -1, -1),
        }


async def test_old_clients_see_untagged_images_as_none(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        manifest_digest = await pulled(engine, "alpine", image_of(BASE))
        await pulled(engine, "alpine", image_of(TOP))
        _, images = await engine.ask("GET", f"/v1.42/images/json?{query(dangling=['true'])}")
        assert [image["RepoTags"] for image in images] == [[]]
        assert (await engine.ask("DELETE", f"/images/alpine@{manifest_digest}"))[0] == 200
        _, images = await engine.ask("GET", f"/v1.42/images/json?{query(dangling=['true'])}")
        assert images == []


async def test_lists_are_filtered(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        await pulled(engine, "alpine:3.20", image_of(BASE, Labels={"tier": "base"}))
        await pulled(engine, "busybox", image_of(TOP))

        async def names(**filters: Any) -> list[str]:
            status, listed = await engine.ask("GET", f"/images/json?{query(**filters)}")
            assert status == 200, listed
            return sorted(tag for image in listed for tag in image["RepoTags"])

        assert await names(reference=["alp*"]) == ["alpine:3.20"]
        assert await names(reference=["*:latest"]) == ["busybox:latest"]
        assert await names(reference=["alpine:3.2?"]) == ["alpine:3.20"]
        assert await names(reference=["[a-b]usybox", *(f"image{number}" for number in range(500))]) == [
            "busybox:latest"
        ]
        for globs in (["[" * 20_000], ["*" * 3000], [f"{number}*" for number in range(500)]):
            status, error = await engine.ask("GET", f"/images/json?{query(reference=globs)}")
            assert (status, error["message"]) == (400, "invalid filter 'reference': too many or too large patterns")
        assert await names(label=["tier=base"]) == ["alpine:3.20"]
        assert await names(**{"label!": ["tier"]}) == ["busybox:latest"]
        assert await names(dangling=["true"]) == []
        assert (await engine.ask("GET", f"/images/json?{query(since=['nothing'])}"))[0] == 404
        assert (await engine.ask("GET", f"/images/json?{query(colour=['red'])}"))[0] == 400


async def test_a_symbolic_link_counts_with_the_length_of_its_target(tmp_path: Path) -> None:
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        add(tar, "link", kind=tarfile.SYMTYPE, link="/elsewhere")
    async with running_engine(tmp_path) as engine:
        await pulled(engine, "alpine", image_of(layer.getvalue()))
        _, steps = await engine.ask("GET", "/images/alpine/history")
        assert [step["Size"] for step in steps] == [len("/elsewhere")]


async def test_inspect_and_history_show_the_configuration(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        image = image_of(BASE, TOP, Cmd=["/bin/sh"], Env=["PATH=/bin"])
        await pulled(engine, "alpine", image)
        _, inspected = await engine.ask("GET", "/images/alpine/json")
        assert inspected["Config"] == {"Cmd": ["/bin/sh"], "Env": ["PATH=/bin"]}
        assert "Author" not in inspected
        _, inspected = await engine.ask("GET", "/v1.44/images/alpine/json")
        assert inspected["Config"]["Entrypoint"] is None
        assert (inspected["Config"]["Hostname"], inspected["Author"], inspected["Container"]) == ("", "", "")
        assert "VirtualSize" not in inspected
        _, steps = await engine.ask("GET", f"/images/{short(image.image_id)}/history")
        assert [(step["CreatedBy"], step["Size"], step["Tags"]) for step in steps] == [
            ("layer 1", 6, ["alpine:latest"]),
            ("layer 0", 1002, None),
        ]
        assert [step["Id"] for step in steps] == [image.image_id, "<missing>"]
        status, answer = await engine.ask("GET", "/images/nothing/json")
        assert (status, answer["message"]) == (404, "No such image: nothing:latest")
        platform = urllib.parse.urlencode({"platform": json.dumps({"os": "linux", "architecture": OTHER_ARCHITECTURE})})
        assert (await engine.ask("GET", f"/images/alpine/json?{platform}"))[0] == 404
        assert (await engine.ask("GET", f"/images/alpine/json?manifests=1&{platform}"))[0] == 400


async def test_tags_are_added_and_moved(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        first, two = image_of(BASE), image_of(TOP)
        await pulled(engine, "alpine", first)
        await pulled(engine, "busybox", two)
        assert (await engine.ask("POST", "/images/alpine/tag?repo=127.0.0.1:5000/mine&tag=v1"))[0] == 201
        assert (await engine.ask("POST", "/images/busybox/tag?repo=127.0.0.1:5000/mine&tag=v1"))[0] == 201
        _, inspected = await engine.ask("GET", "/images/127.0.0.1:5000/mine:v1/json")
        assert inspected["Id"] == two.image_id
        _, inspected = await engine.ask("GET", "/images/alpine/json")
        assert inspected["RepoTags"] == ["alpine:latest"]
        for bad, message in (
            ("repo=sha256&tag=x", "refusing to create an ambiguous tag"),
            ("repo=UPPER", "must be lowercase"),
            ("", "invalid reference format"),
        ):
            status, answer = await engine.ask("POST", f"/images/alpine/tag?{bad}")
            assert status == 400
            assert message in answer["message"]
        assert (await engine.ask("POST", "/images/nothing/tag?repo=x"))[0] == 404


async def test_removing_the_last_name_removes_the_image_and_its_own_layers(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        base, top = image_of(BASE), image_of(BASE, TOP)
        await pulled(engine, "base", base)
        manifest_digest = await pulled(engine, "top", top)
        chain = engine.store.views.images.find("top").chain
        status, records = await engine.ask("DELETE", "/images/top")
        assert status == 200
        assert records == [
            {"Untagged": "top:latest"},
            {"Untagged": f"top@{manifest_digest}"},
            {"Deleted": top.image_id},
            {"Deleted": chain[1]},
        ]
        inventory = await engine.storage.layers.inventory()
        assert inventory.layers == (chain[0],), "the layer that the other image has, too, stays"
        assert len(inventory.blobs) == 3
        assert (await engine.ask("DELETE", "/images/base"))[0] == 200
        inventory = await engine.storage.layers.inventory()
        assert (inventory.layers, inventory.blobs) == ((), ())
        assert (await engine.ask("DELETE", "/images/base"))[0] == 404


async def test_one_of_several_names_is_only_untagged_and_by_id_force_is_needed(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        image = image_of(BASE)
        await pulled(engine, "alpine", image)
        await engine.ask("POST", "/images/alpine/tag?repo=mine&tag=v1")
        status, answer = await engine.ask("DELETE", f"/images/{short(image.image_id)}")
        assert status == 409
        assert answer["message"] == (
            f"conflict: unable to delete {short(image.image_id)} (must be forced) - "
            "image is referenced in multiple repositories"
        )
        assert await engine.ask("DELETE", "/images/mine:v1") == (200, [{"Untagged": "mine:v1"}])
        await engine.ask("POST", "/images/alpine/tag?repo=mine&tag=v1")
        status, records = await engine.ask("DELETE", f"/images/{short(image.image_id)}?force=1")
        assert status == 200
        assert {"Untagged": "mine:v1"} in records
        assert {"Deleted": image.image_id} in records


async def test_removing_an_image_in_use_fails_with_dockers_message(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        image = image_of(BASE)
        await pulled(engine, "alpine", image)
        user = await container(engine, "alpine")
        identifier = short(image.image_id)
        status, answer = await engine.ask("DELETE", "/images/alpine")
        assert (status, answer["message"]) == (
            409,
            f'conflict: unable to remove repository reference "alpine" (must force) - container {short(user)} is using '
            f"its referenced image {identifier}",
        )
        status, answer = await engine.ask("DELETE", f"/images/{identifier}")
        assert (status, answer["message"]) == (
            409,
            f"conflict: unable to delete {identifier} (must be forced) - image is being used by stopped container "
            f"{short(user)}",
        )
        runner = await container(engine, "alpine", running=True)
        status, answer = await engine.ask("DELETE", f"/images/{identifier}?force=1")
        assert (status, answer["message"]) == (
            409,
            f"conflict: unable to delete {identifier} (cannot be forced) - image is being used by running container "
            f"{short(runner)}",
        )


async def test_a_forced_removal_keeps_the_layers_that_a_stopped_container_uses(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        image = image_of(BASE)
        await pulled(engine, "alpine", image)
        user = await container(engine, "alpine")
        chain = engine.store.container(user).layers
        status, records = await engine.ask("DELETE", "/images/alpine?force=1")
        assert status == 200
        assert {"Deleted": image.image_id} in records
        assert {"Deleted": chain[0]} not in records
        assert (await engine.storage.layers.inventory()).layers == chain
        await engine.execute(RemoveContainer(container_id=user, at=5, force=False, volumes=False))
        await engine.execute(ReportRemoved(container_id=user, at=6))
        assert await engine.images.prune() == 1
        assert (await engine.storage.layers.inventory()).layers == ()


async def test_prune_removes_dangling_images_and_optionally_all_unused_ones(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        old, new = image_of(BASE), image_of(TOP)
        await pulled(engine, "alpine", old)
        await pulled(engine, "alpine", new)
        await pulled(engine, "used", image_of(BASE, TOP))
        await container(engine, "used")
        status, report = await engine.ask("POST", "/images/prune")
        assert status == 200
        assert {"Deleted": old.image_id} in report["ImagesDeleted"]
        assert report["SpaceReclaimed"] == blob_sizes(old.manifest)[0], (
            "its only layer belongs to an image that is used, too"
        )
        _, report = await engine.ask("POST", f"/images/prune?{query(dangling=['false'])}")
        assert {"Deleted": new.image_id} in report["ImagesDeleted"]
        assert {"Untagged": "alpine:latest"} in report["ImagesDeleted"]
        assert report["SpaceReclaimed"] == 6 + blob_sizes(new.manifest)[0], "the blob of its layer stays"
        _, images = await engine.ask("GET", "/images/json")
        assert [image["RepoTags"] for image in images] == [["used:latest"]]
        assert (await engine.ask("POST", "/images/prune"))[1] == {"ImagesDeleted": None, "SpaceReclaimed": 0}


async def test_a_missing_image_is_reported(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        await pulled(engine, "alpine", image_of(BASE))
        for method, path in (("GET", "nothing/json"), ("GET", "alpine:9/history"), ("DELETE", "nothing")):
            status, answer = await engine.ask(method, f"/images/{path}")
            assert (status, answer["message"][:15]) == (404, "No such image: ")


async def test_logins_are_checked_by_the_registry(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        credentials = {"username": "me", "password": "right", "serveraddress": "127.0.0.1:5000"}
        assert await engine.ask("POST", "/auth", credentials) == (
            200,
            {"Status": "Login Succeeded", "IdentityToken": "identity"},
        )
        status, answer = await engine.ask("POST", "/auth", credentials | {"password": "wrong"})
        assert (status, answer["message"]) == (401, "unauthorized: incorrect username or password")


async def test_an_image_that_is_being_removed_cannot_be_used(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        image = image_of(BASE)
        await pulled(engine, "alpine", image)
        image_id = engine.store.views.images.find("alpine").image_id
        with pytest.raises(Rejected, match="No such image"):
            await engine.execute(RemoveImage(image_id=image_id, at=1), RequireImage(image_id=image_id))
        await engine.execute(RequireImage(image_id=image_id))


async def test_invalid_image_options_get_dockerds_messages(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        for method, path, message in (
            ("GET", "/images/json?identity=1", "identity requires manifests=1"),
            ("POST", "/images/create?fromSrc=-&platform=%20", "is an invalid OS component"),
            ("POST", "/images/create?fromSrc=-&platform=linux/a*", "is an invalid component"),
            ("POST", "/images/create?fromSrc=-&platform=macos", "operating system is not supported"),
        ):
            status, answer = await engine.ask(method, path)
            assert (status, message in answer["message"]) == (400, True), answer
