"""The names, manifests and indexes that versions up to 0.5 have recorded in the streams of images.

A migration gives them streams of their own. A reader that cannot write, or that looks at an earlier position, tries
the same commands out in memory.
"""

from collections.abc import Iterator

from engine.aggregates.catalog import IMAGE_NAME
from engine.aggregates.decider import Command, Recorded
from engine.aggregates.image import image
from engine.aggregates.image.indexed import ImageIndexed
from engine.aggregates.image.legacy import LegacyRecords
from engine.aggregates.image.manifest import RecordIndex, RecordManifest
from engine.aggregates.image.name import SetImageName
from engine.aggregates.system.log_format import LogMigrated
from engine.aggregates.values.ids import ImageID
from engine.aggregates.values.image.target import Target
from engine.projections.images import Images

_NO_RECORDS = LegacyRecords()


class LegacyImages:
    """Folds the old records of all images. It is empty from the log's first migration on."""

    def __init__(self) -> None:
        self._added: dict[ImageID, image.ImageAdded] = {}
        self._records: dict[ImageID, LegacyRecords] = {}
        self._is_migrated = False

    def __bool__(self) -> bool:
        return bool(self._records)

    def apply(self, recorded: Recorded) -> None:
        """Take any event of the log."""
        if self._is_migrated:
            return
        event, image_id = recorded.event, ImageID(recorded.key)
        if isinstance(event, LogMigrated):
            self._is_migrated = True
            self._added.clear()
            self._records.clear()
        elif isinstance(event, image.ImageAdded):
            self._added[image_id] = event
            self._put(
                image_id, LegacyRecords.first(event.manifest, event.config, (layer.blob for layer in event.layers))
            )
        elif image_id in self._added and isinstance(event, image.ImageEvent):
            self._put(image_id, self._evolve(image_id, event))

    def _evolve(self, image_id: ImageID, event: image.ImageEvent) -> LegacyRecords:
        records, added = self._records.get(image_id, _NO_RECORDS), self._added[image_id]
        match event:
            case image.ImageTagged(target=""):
                return records.with_name(image_id, event.reference, event.index)
            case image.RepositoryDigestRecorded():
                return records.with_name(image_id, event.reference, event.reference.partition("@")[2])
            case image.ImageUntagged() | image.LegacyNameDropped():
                return records.without_name(event.reference)
            case ImageIndexed():
                return records.with_index(event, added.config, len(added.layers), added.platform)
            case image.ImageRemoveRequested():
                return _NO_RECORDS
        return records

    def _put(self, image_id: ImageID, records: LegacyRecords) -> None:
        if records == _NO_RECORDS:
            self._records.pop(image_id, None)
        else:
            self._records[image_id] = records

    def tags_of(self, image_id: ImageID) -> list[str]:
        return [name for name in self._records.get(image_id, _NO_RECORDS).names if name != image_id and "@" not in name]

    def conversion(self, images: Images) -> Iterator[Command]:
        """Yield the commands that give each record a stream of its own. A name that has one keeps its target."""
        targets: dict[str, Target] = {}
        for _, records in sorted(self._records.items()):
            documents = records.all_documents()
            manifests = {manifest.descriptor.digest: manifest for manifest in documents.manifests}
            yield from (RecordManifest(manifest=manifest) for manifest in manifests.values())
            yield from (RecordIndex(index=index) for index in documents.indexes)
            for name, target in records.names.items():
                targets.setdefault(name, target)
        names = images.parts[IMAGE_NAME.name]
        yield from (SetImageName(name=name, target=target) for name, target in targets.items() if not names.get(name))

    def add_to(self, images: Images) -> None:
        """Change a projection as the migration would change the log."""
        images.rehearse(list(self.conversion(images)))
