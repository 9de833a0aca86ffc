"""Finds the newer versions of an image whose tag never moves, such as `1.2.3`. Pure.

`docker upgrade` only tells of them. It never deploys another tag than the Compose file has.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.upgrade import NewerTags
from engine.lib.clock import SECOND_NS
from engine.lib.errors import Rejected
from engine.lib.gocompat import regexp
from engine.planning.project.services import WantedService

LISTING_INTERVAL_NS = 7 * 86_400 * SECOND_NS
TAG_LENGTH_MAX = 128
_YEAR_DIGITS = 4
_VERSION = regexp.compile(r"([\w.-]*?)(\d+(?:\.\d+){2,})([\w.-]*)")
_NUMBER = regexp.compile(r"\d+")


class _Version(NamedTuple):
    """A tag with at least three numbers. `v1.2.3-alpine` has the prefix `v` and the suffix `-alpine`."""

    tag: str
    prefix: str
    digits: list[str]
    suffix: str

    @property
    def numbers(self) -> list[int]:
        return list(map(int, self.digits))

    @property
    def rank(self) -> tuple[list[int], list[int]]:
        return self.numbers, list(map(int, _NUMBER.findall(self.suffix)))

    def follows(self, pinned: _Version) -> bool:
        """Return whether this is a later version in the same scheme, apart from the numbers in its suffix."""
        if (self.prefix, len(self.digits)) != (pinned.prefix, len(pinned.digits)) or self.rank <= pinned.rank:
            return False
        # Repositories have dates among their versions, such as 2021.12.16 and 20.04.1 beside 4.6.7.
        is_padded = any(len(number) > 1 and number.startswith("0") for number in self.digits)
        is_date = len(self.digits[0]) >= _YEAR_DIGITS or is_padded
        if is_date and len(self.digits[0]) != len(pinned.digits[0]):
            return False
        return _NUMBER.sub("0", self.suffix) == _NUMBER.sub("0", pinned.suffix)


def _version(tag: str) -> _Version | None:
    match = _VERSION.fullmatch(tag) if len(tag) <= TAG_LENGTH_MAX else None
    return _Version(tag, match[1], match[2].split("."), match[3]) if match else None


def has_version(image: str) -> bool:
    """Return whether an image's name has a tag with at least three numbers."""
    with suppress(Rejected):
        return _version(parse(image).tag) is not None
    return False


def pinned_services(services: Mapping[str, WantedService]) -> list[str]:
    """Return the services whose image is named by such a tag, or by a digest."""
    return sorted(name for name, service in services.items() if has_version(service.image) or "@" in service.image)


def newer_tags(tag: str, tags: Iterable[str]) -> tuple[str, ...]:
    """Return the highest later tag with the same first number, and the highest of all, as far as they exist.

    The suffix must be the same. If no later tag has it, its numbers may differ: `1.2.3-r46` follows `1.2.3-r45`.
    """
    pinned = _version(tag)
    if pinned is None:
        return ()
    later = [version for version in map(_version, tags) if version and version.follows(pinned)]
    later = [version for version in later if version.suffix == pinned.suffix] or later
    later.sort(key=lambda version: version.rank)
    compatible = [version for version in later if version.numbers[0] == pinned.numbers[0]]
    return tuple(dict.fromkeys(version.tag for version in (*compatible[-1:], *later[-1:])))


def about_newer_tags(listings: Mapping[str, NewerTags]) -> list[str]:
    """Return a sentence for each image name that has newer tags, or whose tags are not known."""
    sentences = []
    for image, found in listings.items():
        facts = [f"{' and '.join(found.tags)} {'are' if found.tags[1:] else 'is'} available"] if found.tags else []
        facts += ["the registry's list of its tags could not be read completely"] if found.is_unread else []
        if facts:
            sentences.append(f"{found.service} is pinned to {parse(image).tag}; {'; '.join(facts)}.")
    return sentences
