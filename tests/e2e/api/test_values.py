"""Small values that clients compare, the same as in dockerd."""

import json
from typing import Any

import pytest

from tests.support.engine import Engine


@pytest.mark.current_cli
def test_an_image_that_a_container_has_mounted_cannot_be_removed(engine: Engine) -> None:
    engine.cli("run", "--name", "made", "busybox", "touch", "/tmp/file")
    engine.cli("commit", "made", "files")
    mount = "type=image,src=files,dst=/files"
    engine.cli("run", "-d", "--name", "user", "--mount", mount, "busybox", "sleep", "1000")
    image_id = engine.json("/images/files/json")["Id"]
    assert engine.request("DELETE", "/images/files")[0] == 409
    assert engine.request("DELETE", f"/images/{image_id}?force=1")[0] == 409
    assert engine.out("exec", "user", "ls", "/files/tmp") == "file"
    engine.cli("stop", "-t", "0", "user")
    status, body = engine.request("DELETE", "/images/files")
    assert (status, "is using its referenced image" in str(body)) == (409, True)
    engine.cli("rmi", "-f", "files")
    engine.cli("start", "user")
    assert engine.out("exec", "user", "ls", "/files/tmp") == "file", "its layers stay as long as it is there"


def test_the_list_shows_health(engine: Engine) -> None:
    engine.cli("run", "-d", "--name", "plain", "busybox", "sleep", "1000")
    assert engine.json("/v1.52/containers/json")[0]["Health"] == {"Status": "none", "FailingStreak": 0}
    assert "Health" not in engine.json("/v1.51/containers/json")[0]
    engine.cli("rm", "-f", "plain")
    engine.cli("run", "-d", "--health-cmd", "false", "--health-interval", "50ms", "busybox", "sleep", "1000")
    engine.wait_for(lambda: engine.json("/v1.52/containers/json")[0]["Health"]["FailingStreak"] > 0)


@pytest.mark.parametrize(
    "pattern", ["busybox", "busybox:latest", "docker.io/library/busybox", "docker.io/library/busybox:latest",
                "docker.io/*/busybox", "busy*"]
)  # fmt: skip
def test_images_are_found_by_every_form_of_their_name(engine: Engine, pattern: str) -> None:
    listed = json.loads(engine.request("GET", f'/images/json?filters={{"reference":["{pattern}"]}}')[1])
    assert [image["RepoTags"] for image in listed] == [["busybox:latest"]]


@pytest.mark.parametrize("alias", ["alias", "/alias"])
def test_a_linked_container_answers_to_its_alias(engine: Engine, alias: str) -> None:
    engine.cli("run", "-d", "--name", "db", "busybox", "sleep", "1000")
    engine.cli("run", "-d", "--name", "app", "--link", f"db:{alias}", "busybox", "sleep", "1000")
    assert engine.json("/containers/app/alias/json")["Name"] == "/db"
    assert engine.json("/containers/app/json")["HostConfig"]["Links"] == ["/db:/app/alias"]


def test_the_working_directory_is_shown_as_a_normalized_path(engine: Engine) -> None:
    for source, expected in (("/tmp/", "/tmp"), ("/tmp/./../etc//", "/etc"), ("/", "/")):
        created = engine.post("/containers/create", {"Image": "busybox", "WorkingDir": source})["Id"]
        assert engine.json(f"/containers/{created}/json")["Config"]["WorkingDir"] == expected


def test_create_with_a_malformed_or_unknown_image_id_is_refused(engine: Engine) -> None:
    image_id = engine.json("/images/busybox/json")["Id"]
    bare = image_id.removeprefix("sha256:")
    for name, status, message in (
        (f"busybox:{image_id}", 400, "invalid reference format"),
        (f"busybox:{bare}", 404, f"No such image: busybox:{bare}"),
        ("f" * 64, 404, f"No such image: {'f' * 64}"),
    ):
        answer: tuple[int, Any] = engine.request("POST", "/containers/create", {"Image": name})
        assert (answer[0], json.loads(answer[1])["message"]) == (status, message)


def test_import_refuses_a_local_path_as_its_url(engine: Engine) -> None:
    assert engine.request("POST", "/images/create?fromSrc=%2Fdata%2Ffile.tar")[0] == 400
    status, body = engine.request("POST", "/images/create?fromSrc=%252Fdata%252Ffile.tar&repo=bad")
    assert (status, "invalid URL escape" in str(body)) == (400, True)
