"""`docker commit`: images with the files that containers wrote."""

import hashlib
import io
import json
import os
import tarfile
import threading
import time
from urllib.parse import urlencode

import pytest

from tests.support.engine import Engine

pytestmark = pytest.mark.root


@pytest.fixture(autouse=True)
def _no_images_left(engine: Engine) -> None:
    """Images of an earlier test would share layers with those of the next one."""
    for image in engine.json("/images/json"):
        if "busybox:latest" not in image["RepoTags"]:
            engine.request("DELETE", f"/images/{image['Id']}?force=1")


def commit(engine: Engine, container: str, *, body: object = None, **query: object) -> tuple[int, dict[str, str]]:
    query_string = urlencode({"container": container, **query}, doseq=True)
    status, answer = engine.request("POST", f"/commit?{query_string}", body)
    return status, json.loads(answer)


def actions(engine: Engine, container: str) -> list[str]:
    """Return the actions in `/events` for one container."""
    return [message["Action"] for message in messages(engine, container)]


def messages(engine: Engine, container: str) -> list[dict[str, object]]:
    filters = json.dumps({"container": [container_id(engine, container)]})
    query = urlencode({"since": 1, "until": time.time(), "filters": filters})
    return [json.loads(line) for line in engine.request("GET", f"/events?{query}")[1].splitlines()]


def container_id(engine: Engine, name: str) -> str:
    return str(engine.json(f"/containers/{name}/json")["Id"])


def test_a_committed_image_contains_the_files_that_the_container_wrote(engine: Engine) -> None:
    """New, changed and deleted files, emptied directories, hard links, modes and attributes."""
    script = (
        "echo new > /new; echo changed > /etc/passwd; rm /etc/group; rm -r /tmp; mkdir /tmp; echo in > /tmp/fresh;"
        "ln /new /second; ln -s /new /link; chown 1000:2000 /new; chmod 4750 /new; mkdir -p /deep/er; touch /deep/er/x"
    )
    engine.cli("run", "--name", "writer", "busybox", "sh", "-c", script)
    image = engine.out("commit", "-m", "some words", "-a", "Ann <ann@example.org>", "writer", "written:v1")
    assert image.startswith("sha256:")
    show = (
        "cat /new /etc/passwd /tmp/fresh; test ! -e /etc/group && ls /tmp; "
        "stat -c '%a %u %g %h' /new; readlink /link; ls /deep/er"
    )
    output = engine.out("run", "--rm", "written:v1", "sh", "-c", show).splitlines()
    assert output == ["new", "changed", "in", "fresh", "4750 1000 2000 2", "/new", "x"]
    inspected = engine.json("/images/written:v1/json")
    below = engine.json("/images/busybox/json")
    assert inspected["Id"] == image
    assert inspected["RootFS"]["Layers"][:-1] == below["RootFS"]["Layers"]
    assert (inspected["Author"], inspected["Comment"]) == ("Ann <ann@example.org>", "some words")
    assert inspected["Architecture"] == below["Architecture"]
    newest, parent = engine.json("/images/written:v1/history")
    assert (parent["Id"], parent["Tags"]) == (below["Id"], ["busybox:latest"])
    assert (newest["Comment"], newest["Tags"], newest["Size"] > 0) == ("some words", ["written:v1"], True)
    assert newest["CreatedBy"] == f"sh -c {script}"


@pytest.mark.slow
def test_the_committed_layer_matches_its_digests(engine: Engine) -> None:
    """The result of `docker save` has whiteouts and opaque marks, and loads again with the same id."""
    engine.cli("run", "--name", "first", "busybox", "sh", "-c", "mkdir /home; touch /home/old")
    engine.cli("commit", "first", "first")
    engine.cli("run", "--name", "writer", "first", "sh", "-c", "rm /etc/group; rm -r /home; mkdir /home; touch /home/x")
    image = engine.out("commit", "writer", "written")
    archive = engine.root / "written.tar"
    engine.cli("save", "-o", str(archive), "written")
    with tarfile.open(archive) as saved:
        manifest = json.load(saved.extractfile("manifest.json"))[0]  # type: ignore[arg-type]  # it is there
        config = json.load(saved.extractfile(manifest["Config"]))  # type: ignore[arg-type]
        body = saved.extractfile(manifest["Layers"][-1]).read()  # type: ignore[union-attr]
    assert config["rootfs"]["diff_ids"][-1] == "sha256:" + hashlib.sha256(body).hexdigest()
    with tarfile.open(fileobj=io.BytesIO(body)) as layer:
        names = layer.getnames()
    assert {"etc/.wh.group", "home", "home/.wh..wh..opq", "home/x"} <= set(names)
    assert not any(name.startswith(("proc", "sys", "dev")) for name in names)
    engine.cli("rm", "writer")
    engine.cli("rmi", "written")
    engine.cli("load", "-i", str(archive))
    assert engine.out("image", "inspect", "-f", "{{.Id}}", "written") == image
    assert engine.out("run", "--rm", "written", "ls", "/home") == "x"


def test_a_running_container_is_paused_during_the_commit_and_then_resumed(engine: Engine) -> None:
    """Pause, commit with attributes, unpause; a paused container stays paused; with pause=0 there is no
    pause."""
    engine.cli("run", "-d", "--name", "writer", "busybox", "sh", "-c", "echo one > /file; exec sleep 1000")
    engine.wait_for(lambda: engine.cli("exec", "writer", "test", "-s", "/file", check=False).returncode == 0)
    image = engine.out("commit", "-m", "why", "writer", "written:v2")
    assert engine.json("/containers/writer/json")["State"]["Status"] == "running"
    messages_seen = [
        message for message in messages(engine, "writer") if message["Action"] in ("pause", "commit", "unpause")
    ]
    assert [message["Action"] for message in messages_seen] == ["pause", "commit", "unpause"]
    attributes = messages_seen[1]["Actor"]["Attributes"]  # type: ignore[index]  # JSON
    assert (attributes["comment"], attributes["imageID"], attributes["imageRef"]) == ("why", image, "written:v2")
    engine.cli("pause", "writer")
    engine.cli("commit", "writer")
    assert engine.json("/containers/writer/json")["State"]["Status"] == "paused"
    engine.cli("unpause", "writer")
    before = actions(engine, "writer").count("pause")
    assert commit(engine, "writer", pause=0)[0] == 201
    assert actions(engine, "writer").count("pause") == before
    assert engine.out("run", "--rm", "written:v2", "cat", "/file") == "one"


def test_changes_are_dockerfile_instructions(engine: Engine) -> None:
    """Every allowed instruction changes the container's own configuration."""
    engine.cli("create", "--name", "writer", "-e", "A=1", "-e", "B=2", "-l", "kept=yes", "busybox", "echo", "hello")
    changes = [
        'CMD ["echo", "changed"]', "ENV A=one C=$B", "EXPOSE 80 53/udp", 'LABEL told="by change"', "ONBUILD RUN true",
        "USER sailor", "VOLUME /data", "WORKDIR /home", "HEALTHCHECK --retries=2 CMD true", "STOPSIGNAL SIGINT",
    ]  # fmt: skip
    status, answer = commit(engine, "writer", repo="changed", tag="now", changes=changes)
    assert status == 201, answer
    config = engine.json("/images/changed:now/json")["Config"]
    assert config["Cmd"] == ["echo", "changed"]
    assert {"A=one", "B=2", "C=2"} <= set(config["Env"])
    assert set(config["ExposedPorts"]) == {"80/tcp", "53/udp"}
    assert config["Labels"] == {"kept": "yes", "told": "by change"}
    assert config["OnBuild"] == ["RUN true"]
    assert (config["User"], config["WorkingDir"], config["StopSignal"]) == ("sailor", "/home", "SIGINT")
    assert config["Volumes"] == {"/data": {}}
    assert (config["Healthcheck"]["Test"], config["Healthcheck"]["Retries"]) == (["CMD-SHELL", "true"], 2)
    status, answer = commit(engine, "writer", changes='ENTRYPOINT ["echo", "in front"]', repo="front")
    assert engine.out("run", "--rm", "front", "behind") == "in front behind"


def test_the_request_body_provides_the_base_configuration(engine: Engine) -> None:
    """Missing fields come from the container."""
    engine.cli("create", "--name", "writer", "-e", "A=1", "-w", "/tmp", "busybox", "echo", "hello")
    status, answer = commit(engine, "writer", body={"Cmd": ["echo", "from the body"], "Env": ["B=2"]})
    assert status == 201, answer
    config = engine.json(f"/images/{answer['Id']}/json")["Config"]
    assert config["Cmd"] == ["echo", "from the body"]
    assert {"A=1", "B=2"} <= set(config["Env"])
    assert config["WorkingDir"] == "/tmp"


def test_a_container_that_wrote_nothing_adds_no_layer(engine: Engine) -> None:
    """Only a step in the history, as in moby with an empty layer."""
    engine.cli("create", "--name", "silent", "busybox", "true")
    image = engine.out("commit", "silent", "nothing")
    assert engine.json("/images/nothing/json")["RootFS"] == engine.json("/images/busybox/json")["RootFS"]
    assert engine.json("/images/nothing/history")[0]["Size"] == 0
    assert image != engine.json("/images/busybox/json")["Id"]
    engine.cli("rm", "silent")
    engine.cli("rmi", "nothing")
    assert engine.out("run", "--rm", "busybox", "echo", "still here") == "still here"


def test_a_failed_commit_leaves_nothing(engine: Engine) -> None:
    """Unknown containers 404, invalid instructions and names 400; no image, no blob, and no frozen container is
    left."""
    engine.cli("run", "-d", "--name", "writer", "busybox", "sleep", "1000")
    before = sorted(os.listdir(engine.data_root / "content/sha256"))
    assert commit(engine, "nobody")[0] == 404
    assert commit(engine, "writer", changes="RUN true") == (400, {"message": "RUN is not a valid change command"})
    assert commit(engine, "writer", repo="Bad Name")[0] == 400
    assert commit(engine, "writer", repo="good", tag="bad tag") == (400, {"message": "invalid tag format"})
    status, body = engine.request("POST", "/commit?container=writer", b"{}", **{"Content-Type": "text/plain"})
    assert status == 400, body
    assert sorted(os.listdir(engine.data_root / "content/sha256")) == before
    assert engine.json("/containers/writer/json")["State"]["Status"] == "running"
    assert "commit" not in actions(engine, "writer")


def test_concurrent_commits_thaw_the_container_after_the_last_one(engine: Engine) -> None:
    """Each creates an image, and afterwards the container runs."""
    engine.cli("run", "-d", "--name", "writer", "busybox", "sh", "-c", "echo x > /x; exec sleep 1000")
    engine.wait_for(lambda: engine.cli("exec", "writer", "test", "-s", "/x", check=False).returncode == 0)
    answers: list[tuple[int, dict[str, str]]] = []
    threads = [
        threading.Thread(target=lambda n=n: answers.append(commit(engine, "writer", repo=f"copy{n}"))) for n in range(4)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [status for status, _ in answers] == [201] * 4
    engine.wait_for(lambda: engine.json("/containers/writer/json")["State"]["Status"] == "running")
    seen_actions = [action for action in actions(engine, "writer") if action in ("pause", "unpause", "commit")]
    assert seen_actions.count("commit") == 4
    assert seen_actions.count("pause") == seen_actions.count("unpause") >= 1


@pytest.mark.slow
def test_files_whose_path_exceeds_path_max_are_left_out(engine: Engine) -> None:
    """A container's path may have the kernel's maximal length, and its program may create even deeper ones."""
    script = "d=$(printf %0200d 0); for i in $(seq 40); do mkdir $d && cd $d; echo $i > file; done; echo x > /last"
    container = engine.out("run", "-d", "busybox", "sh", "-c", script)
    engine.cli("wait", container)
    assert "A /last" in engine.out("diff", container).splitlines()
    engine.cli("commit", container, "deep")
    output = engine.out("run", "--rm", "deep", "sh", "-c", "cat /last; find / -xdev -name file 2>/dev/null | wc -l")
    engine.cli("rm", container)
    engine.cli("rmi", "deep")
    first, count = output.split()
    assert (first, int(count)) == ("x", 20)
