"""Says why a name has a manifest. dockerd's store gives an index all content that it has, however that came."""

from collections.abc import Mapping

from tests.twin.images.catalog import HOST, Catalog
from tests.twin.images.commands import Command, Load, Pull, Remove, Rescue, Tag
from tests.twin.images.names import Name


class Origins:
    """Knows the manifests that commands have brought for each document, since a name has referred to it."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._documents: Mapping[str, str] = {}
        self._brought: dict[str, set[str]] = {}
        self._removed: dict[str, set[str]] = {}
        self._removed_earlier: dict[str, set[str]] = {}
        self._passed_over: dict[str, set[str]] = {}

    def note(self, command: Command | None, names: Mapping[str, Name]) -> None:
        """Take note of a command, or None for one that has failed, and of the names that exist after it."""
        # The judge has since removed the engine's other names that still had these.
        for name, removed in self._removed.items():
            self._brought.get(self._documents.get(name, ""), set()).difference_update(removed)
        self._removed = {}
        earlier = self._removed_earlier
        match command:
            case Pull():
                self._bring(command.document, command.platform or HOST)
                earlier.pop(command.name, None)
            case Load():
                for name, document in command.documents.items():
                    self._passed_over[document] = set(self._catalog.manifests(document))
                    self._bring(document, command.platform or None)
                    earlier.pop(name, None)
            case Tag():
                earlier[command.new_name] = earlier.get(command.name, set())
            case Rescue():
                former = earlier.get(command.name, set())
                earlier[command.name] = earlier.get(command.successor, set())
                earlier[command.new_name] = former
            case Remove() if command.platform:
                document = self._documents[command.name]
                image = self._catalog.manifests(document, command.platform)[0].partition(".")[0]
                removed = {
                    manifest for manifest in self._catalog.manifests(document) if manifest.partition(".")[0] == image
                }
                self._removed = {command.name: removed}
                earlier[command.name] = earlier.get(command.name, set()) | removed
        self._documents = {name: state.document for name, state in names.items()}
        for document in self._brought.keys() - self._documents.values():
            del self._brought[document]

    def _bring(self, document: str, platform: str | None) -> None:
        manifests = self._catalog.manifests(document, platform)
        self._brought.setdefault(document, set()).update(manifests)
        self._passed_over.get(document, set()).difference_update(manifests)

    def of(self, manifest: str, name: str, document: str) -> str:
        """Return why a name that refers to the document has the manifest."""
        if manifest in self._removed.get(name, ()):
            return "just removed"
        if not self._catalog.entries(document) or manifest not in self._catalog.manifests(document):
            return "its own"
        if not any(manifest in brought for brought in self._brought.values()):
            return "left over"
        if manifest in self._removed_earlier.get(name, ()):
            return "removed earlier"
        if manifest in self._passed_over.get(document, ()):
            return "passed over by a load"
        return "its own" if manifest in self._brought.get(document, ()) else "of another name"
