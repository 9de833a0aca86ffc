"""What `docker upgrade` is to deploy, and which images the names in its Compose file stand for. Pure."""

from collections.abc import Iterable
from typing import Annotated

import msgspec

from engine.aggregates.network.network import NetworkSettings
from engine.aggregates.upgrade import UpgradeState
from engine.aggregates.values.ids import ImageID
from engine.aggregates.values.image.reference import parse
from engine.lib.errors import Rejected
from engine.planning.project.services import WantedService
from engine.planning.upgrade.local_tags import still_aside, tag_of, tagged_id
from engine.planning.upgrade.tags import TIME_NS_MAX, Answer, digests_of, pinned
from engine.projections.containers import images_of
from engine.projections.views import Views

_Duration = Annotated[int, msgspec.Meta(ge=0, le=TIME_NS_MAX)]


class WantedNetwork(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The settings of a network in the Compose file. An empty value or None stands for one that the file leaves open.

    Attributes:
        subnets: In canonical CIDR notation.
    """

    name: str
    driver: str = ""
    internal: bool = False
    enable_ipv6: bool | None = None
    subnets: tuple[str, ...] = ()
    options: dict[str, str] = {}

    def differences(self, present: NetworkSettings) -> list[str]:
        """Return the keys in the Compose file, such as `internal`, whose values a network does not have."""
        used_subnets = {
            subnet for subnet in self.subnets if (present.enable_ipv6 if ":" in subnet else present.enable_ipv4)
        }
        is_same = {
            "name": self.name == present.name,
            "driver": self.driver in ("", present.driver),
            "internal": self.internal == present.internal,
            "enable_ipv6": self.enable_ipv6 in (None, present.enable_ipv6),
            "ipam": used_subnets <= {pool.subnet for pool in present.pools},
            # Secret options have placeholders as their values.
            "driver_opts": bool(present.secrets) or self.options.items() <= present.options.items(),
        }
        return [key for key in is_same if not is_same[key]]


class UpgradeRequest(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """What `docker upgrade` is to deploy. Durations are in ns.

    Attributes:
        services: The services of the active profiles.
        networks: Compose's hash of each network that it manages, by the network's key in the file.
        network_settings: The settings of those networks, for the ones that an older Compose has created without a hash.
        inactive: The services of inactive profiles.
        files: The absolute paths of the Compose files, without those of `include` and `extends`.
        projects_in_folder: For a project without containers, the others that were deployed from its folder.
        lock: The id of the client's lock on the project; "" if it has none, and so sends no heartbeats.
        only: Update only these services and the others in their parts (parts.py); empty for all services.
        failed_pulls: The error for each service with an image that could not be pulled.
        failed_builds: The services whose image could not be built.
        built: The image that this run has built for each canonical tag, as the engine has reported it.
        retry: `--retry`: also update services that would be left out as a precaution, such as one whose new version has
            failed before.
        timeout: How long the new version may take to pass the check; 0 for the default.
        min_age: For how long a tag must have had its digest; 0 to hold nothing back.
        answers: The answers of the registries, by the names of images in the file.
        is_from_recipes: The services describe the present containers, and the engine replaces those itself.
        named_service: The service of the container that `--container` names, or "".
        is_repeated: `docker upgrade --all` has sent the request.
    """

    services: dict[str, WantedService] = {}
    networks: dict[str, str] = {}
    network_settings: dict[str, WantedNetwork] = {}
    inactive: tuple[str, ...] = ()
    files: tuple[str, ...] = ()
    projects_in_folder: tuple[str, ...] = ()
    lock: str = ""
    only: tuple[str, ...] = ()
    failed_pulls: dict[str, Annotated[str, msgspec.Meta(min_length=1)]] = {}
    failed_builds: tuple[str, ...] = ()
    built: dict[str, ImageID] = {}
    retry: bool = False
    remove_orphans: bool = False
    force_recreate: bool = False
    no_rollback: bool = False
    online: bool = False
    dry_run: bool = False
    timeout: _Duration = 0
    min_age: _Duration = 0
    answers: dict[str, Answer] = {}
    is_from_recipes: bool = False
    named_service: str = ""
    is_repeated: bool = False


class WantedImages:
    """Resolves the image names in an upgrade request to images.

    If the request has a registry's digest for a name, the name means that digest. Otherwise it means the image that
    this run has built, or that is set aside (local_tags.py), or else the one that has the name on this host.

    Attributes:
        deployed: The ids of the images that each service runs or mounts now.
        running_digests: The digests that those images have had in registries.
    """

    def __init__(self, state: UpgradeState, request: UpgradeRequest, views: Views) -> None:
        self._request = request
        self._images = views.images
        self.deployed: dict[str, set[str]] = {}
        for container in views.containers.of_scope(state.scope):
            self.deployed.setdefault(container.service, set()).update(images_of(container))
        running = digests_of(map(ImageID, set[str]().union(*self.deployed.values())), views.images)
        self.running_digests = running.keys()
        held = {digest: image_id for version in state.held_versions for digest, image_id in version.digests.items()}
        self._by_digest = held | running
        self._set_aside = {move.tag: move.new for move in still_aside(state.noted.set_aside, views.images)}

    def id_of(self, name: str) -> str:
        """Return the id of the image that a name means, or its digest if it is not pulled yet; "" if it is unknown."""
        if digest := self._request.answers.get(name, Answer()).digest:
            return self._by_digest.get(digest) or tagged_id(pinned(name, digest), self._images) or digest
        return self._request.built.get(tag_of(name)) or self.set_aside(name) or tagged_id(name, self._images)

    def set_aside(self, name: str) -> str:
        """Return the id of the image that a name means, if an earlier run has set that aside; otherwise ""."""
        is_known = tag_of(name) in self._request.built or self._request.answers.get(name, Answer()).digest
        return "" if is_known else self._set_aside.get(tag_of(name), "")

    def tags_to_set(self, services: Iterable[str]) -> dict[str, str]:
        """Return the tags that must be set to deploy these services, each with the `name@digest` or id of its image."""
        tags = {}
        for service in services:
            pins = self.pins(service)
            for name in filter(tag_of, self._request.services[service].images):
                if name in pins and self._images.lookup(pins[name]):
                    tags[tag_of(name)] = pins[name]
                elif self.id_of(name) != tagged_id(name, self._images):
                    tags[tag_of(name)] = self.id_of(name)
        return tags

    def runs(self, service: str, name: str) -> bool:
        """Return whether a service already runs or mounts the image to which `name` resolves in this upgrade."""
        return self.id_of(name) in self.deployed.get(service, ())

    def to_ask(self, services: Iterable[str]) -> set[str]:
        """Return the image names of these services that must be looked up in a registry to get their digests.

        A name is included in any of these cases:

        - Compose always pulls the image.
        - Compose pulls the image if it is missing, and it is missing.
        - Compose pulls the image if it is missing, `--min-age` is given, and the local image differs from the one that
          the service runs. This happens after a manual `docker pull`, for example.

        Image ids and invalid names are left out.
        """
        names: set[str] = set()
        for service in services:
            wanted = self._request.services[service]
            names.update(wanted.refreshed)
            for name in wanted.required:
                if not self.id_of(name) or (self._request.min_age and not self.runs(service, name)):
                    names.add(name)
        return set(filter(_is_in_registry, names))

    def answers(self, service: str) -> list[tuple[str, Answer]]:
        """Return the names of a service's images about which a registry was asked, each with the answer."""
        answers = self._request.answers
        return [(name, answers[name]) for name in sorted(self._request.services[service].images & answers.keys())]

    def pins(self, service: str) -> dict[str, str]:
        """Map each image name of a service to the same name with a digest (`@sha256:...`) in place of its tag.

        Only names for which a registry has reported a digest are included. The upgrade pulls exactly those digests.
        """
        return {name: pinned(name, answer.digest) for name, answer in self.answers(service) if answer.digest}

    def pulled(self, service: str) -> set[str]:
        """Return the ids of the images that were pulled for a service, and that it does not run yet."""
        return {self.id_of(name) for name in self.pins(service) if not self.runs(service, name)}


def _is_in_registry(name: str) -> bool:
    """Return whether a text can name an image in a registry. A Compose file may also have the id of a local one."""
    try:
        return not parse(name).looks_like_id
    except Rejected:
        return False
