"""The feed of `/events`: Docker's messages in order, persistence, and cursors that miss nothing."""

from pathlib import Path

import msgspec
import pytest
import trio

from engine.aggregates import volume
from engine.aggregates.container import events as container
from engine.aggregates.container import exec as exec_
from engine.aggregates.container.exec import ExecSpec
from engine.aggregates.image import image, transfer
from engine.aggregates.network import network
from engine.aggregates.network.network import NetworkSettings
from engine.aggregates.values.container.health import HealthResult, HealthStatus
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.ids import ContainerID, ImageID
from engine.aggregates.values.network.endpoints import Endpoint
from engine.projections.events import store as feed_store
from engine.projections.events.feed import PAGE_MESSAGES, RING_MESSAGES, EventsFeed
from engine.projections.events.messages import FeedMessage
from engine.projections.events.store import FeedStore
from tests.support.parts.events_feed import CID, NID, SECOND, Story, created


async def everything(feed: EventsFeed, since_ns: int = 0) -> list[FeedMessage]:
    messages: list[FeedMessage] = []
    cursor = await feed.cursor_before(since_ns)
    while page := await feed.page(cursor):
        messages += page
        cursor = page[-1].cursor
    return messages


def words(messages: list[FeedMessage]) -> list[str]:
    return [f"{message.type} {message.action}" for message in messages]


async def test_a_containers_lifecycle_is_reported_in_dockers_order() -> None:
    feed = EventsFeed()
    story = Story(feed)
    endpoint = Endpoint(endpoint_id="e" * 64, network_id=NID, container_id=CID)
    health = HealthResult(started_at=1, finished_at=2, exit_code=0, output="")
    story.happen(
        f"network:{NID}",
        network.NetworkCreateRequested(at=1, settings=NetworkSettings(name="front", driver="bridge")),
        network.NetworkCreated(),
    )
    story.happen("volume:v", volume.VolumeCreated(at=1, driver="local"))
    story.happen(
        f"container:{CID}",
        created(),
        container.ContainerStartRequested(run=1, at=2),
        container.ContainerStarted(run=1, at=3 * SECOND, pid=7, endpoints=(endpoint,)),
        container.ContainerHealthReported(at=4, status=HealthStatus.HEALTHY, failing_streak=0, last=health),
        container.ContainerHealthReported(at=4, status=HealthStatus.HEALTHY, failing_streak=0, last=health),
        container.ContainerStopRequested(at=5, signal=15, restart=True),
        container.ContainerExited(run=1, at=8 * SECOND, exit_code=143, oom_killed=True),
        container.ContainerStopped(at=8, restart=True),
        container.ContainerStarted(run=2, at=9 * SECOND, pid=8),
        container.ContainerOutOfMemory(run=2, at=9 * SECOND, count=1),
        container.ContainerExited(run=2, at=9 * SECOND, exit_code=137, oom_killed=True),
        container.ContainerRenamed(name="shop", old_name="web"),
        container.ContainerRemoved(at=9),
    )
    messages = await everything(feed)
    assert words(messages) == [
        "network create",
        "volume create",
        "container create",
        "volume mount",
        "network connect",
        "container start",
        "container health_status: healthy",
        "container kill",
        "container oom",
        "network disconnect",
        "volume unmount",
        "container die",
        "container stop",
        "volume mount",
        "container start",
        "container restart",
        "container oom",
        "volume unmount",
        "container die",
        "container rename",
        "container destroy",
    ]
    by_words = dict(reversed(tuple(zip(words(messages), messages, strict=True))))  # the first of each
    assert by_words["container create"].attributes == {"a": "b", "image": "nginx:1", "name": "web"}
    assert by_words["container die"].attributes["exitCode"] == "143"
    assert by_words["container die"].attributes["execDuration"] == "5"
    assert by_words["container kill"].attributes["signal"] == "15"
    assert by_words["network connect"].attributes == {"container": CID, "name": "front", "type": "bridge"}
    assert (
        by_words["container rename"].attributes | {"name": "shop", "oldName": "/web"}
        == by_words["container rename"].attributes
    )
    assert [message.cursor for message in messages] == sorted({message.cursor for message in messages})


async def test_execs_images_and_volumes_are_reported() -> None:
    feed = EventsFeed()
    story = Story(feed)
    image_id = "sha256:" + "1" * 64
    story.happen("transfer:t", transfer.TransferBegun(at=1, kind="pull", reference="docker.io/library/nginx:1"))
    story.happen(f"image:{image_id}", image.ImageTagged(at=1, reference="docker.io/library/nginx:1"))
    story.happen("transfer:t", transfer.TransferDone(images=(ImageID(image_id),)))
    story.happen(f"image:{image_id}", image.ImageTagged(at=1, reference="docker.io/me/x:2"), correlation="later")
    story.happen(f"image:{image_id}", image.ImageRemoved())
    story.happen(f"container:{CID}", created())
    secret = EncryptedValue(owner="x", box=b"")
    story.happen(
        "exec:e1",
        exec_.ExecCreated(at=1, container_id=ContainerID(CID), spec=ExecSpec(), secret=secret, entrypoint="sh"),
        exec_.ExecStarted(at=1, pid=9),
        exec_.ExecExited(at=1, exit_code=3),
    )
    story.happen("transfer:p", transfer.TransferBegun(at=1, kind="push", reference="docker.io/me/x:2"))
    story.happen("transfer:p", transfer.TransferDone(images=(ImageID(image_id),)))
    messages = await everything(feed)
    assert words(messages) == [
        "image pull",
        "image tag",
        "image delete",
        "container create",
        "container exec_create: sh",
        "container exec_start: sh",
        "container exec_die",
        "image push",
    ]
    assert (messages[0].actor_id, messages[0].attributes["name"]) == ("nginx:1", "nginx")
    assert messages[1].attributes["name"] == "me/x:2"
    assert messages[-2].attributes | {"execID": "e1", "exitCode": "3", "name": "web"} == messages[-2].attributes
    assert (messages[-1].actor_id, messages[-1].attributes["name"]) == ("me/x:2", "me/x")


@pytest.mark.parametrize("loose", [feed_store.LOOSE_MESSAGES, 700, 10])
async def test_a_reader_that_lags_reads_from_the_file_and_misses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, loose: int
) -> None:
    """With single messages, and with compressed older ones."""
    monkeypatch.setattr(feed_store, "LOOSE_MESSAGES", loose)
    monkeypatch.setattr(feed_store, "PACK_MESSAGES", 100)
    store = FeedStore(tmp_path / "feed.db")
    store.open()
    feed = EventsFeed(store)
    story = Story(feed)
    count = RING_MESSAGES + 2 * PAGE_MESSAGES
    async with trio.open_nursery() as nursery:
        for number in range(count):
            story.happen(f"volume:v{number}", volume.VolumeCreated(at=1, driver="local"))
        await feed._flush()
        assert len(feed._recent) <= RING_MESSAGES
        seen: list[str] = []

        async def follow() -> None:
            cursor = 0
            while len(seen) < count + 10:
                page = await feed.next_messages(cursor)
                cursor = page[-1].cursor
                seen.extend(message.actor_id for message in page)

        nursery.start_soon(follow)
        for number in range(count, count + 10):
            await trio.lowlevel.checkpoint()
            story.happen(f"volume:v{number}", volume.VolumeCreated(at=1, driver="local"))
            if number % 3 == 0:
                await feed._flush()
    assert seen == [f"v{number}" for number in range(count + 10)]
    assert [message.actor_id for message in await everything(feed, since_ns=count * SECOND)] == [
        f"v{number}" for number in range(count - 1, count + 10)
    ]
    store.close()


async def test_a_restored_feed_is_the_same_as_one_rebuilt(tmp_path: Path) -> None:
    store = FeedStore(tmp_path / "feed.db")
    store.open()
    first = EventsFeed(store)
    story = Story(first)
    story.happen(f"container:{CID}", created())
    await first._flush()
    story.happen(f"container:{CID}", container.ContainerPaused(at=1))
    dumped = msgspec.msgpack.encode(first.dump())
    story.happen(f"container:{CID}", container.ContainerUnpaused(at=1))
    await first._flush()

    second = EventsFeed(store)
    second.restore(dumped)
    again = Story(second)
    again.position = 2
    again.happen(f"container:{CID}", container.ContainerUnpaused(at=1))
    assert await everything(second) == await everything(first)

    store.clear()
    lost = EventsFeed(store)
    try:
        lost.restore(dumped)
    except ValueError:
        lost.reset()
    else:
        raise AssertionError("a feed whose file is gone was restored")
    store.close()


async def test_a_damaged_file_is_created_again(tmp_path: Path) -> None:
    path = tmp_path / "feed.db"
    path.write_bytes(b"this is no database at all" * 100)
    store = FeedStore(path)
    store.open()
    assert store.head() == 0
    store.close()


async def test_no_message_is_missed_after_an_event_with_thousands() -> None:
    feed = EventsFeed()
    mounts = tuple(MountPoint(type="volume", destination=f"/{number}", name="v", rw=True) for number in range(2048))
    exited = container.ContainerExited(at=2, run=1, exit_code=0)
    Story(feed).happen(f"container:{CID}", msgspec.structs.replace(created(), mounts=mounts), exited, exited)
    messages = await everything(feed)
    assert words(messages) == ["container create", *(["volume unmount"] * 2048 + ["container die"]) * 2]
    assert len({message.cursor for message in messages}) == len(messages)
