"""Combines the two parameters `image` and `tag` of requests into one reference, by the rules of each request."""

from engine.aggregates.values.ids import SHA256_DIGEST
from engine.aggregates.values.image.reference import TAG, Reference, parse
from engine.lib.errors import Reason, Rejected


def pull_reference(image: str, tag: str) -> tuple[Reference, bool]:
    """Return the reference, and whether all tags are pulled. Raises Rejected(INVALID).

    `tag` may be a digest. Without any tag, all tags are pulled: the CLI always sends one, except with `-a`.
    """
    reference = parse(image.removesuffix(":"))
    if tag:
        fields = {"domain": reference.domain, "path": reference.path}
        if SHA256_DIGEST.fullmatch(tag):
            return Reference(**fields, digest=tag), False
        if not TAG.fullmatch(tag):
            raise Rejected(Reason.INVALID, "invalid tag format")
        return Reference(**fields, tag=tag), False
    if reference.digest:
        return Reference(domain=reference.domain, path=reference.path, digest=reference.digest), False
    return reference, not reference.tag


def push_reference(image: str, tag: str) -> Reference:
    """Combine the parameters `image` and `tag` of a push into one reference. Raises Rejected(INVALID).

    If neither has a tag, the reference has none. Unless it has a digest, it then stands for all tags of the repository.
    """
    reference = parse(image)
    if not tag:
        return reference
    if not TAG.fullmatch(tag):
        raise Rejected(Reason.INVALID, "invalid tag format")
    return Reference(domain=reference.domain, path=reference.path, tag=tag)


def tag_reference(repository: str, tag: str) -> Reference | None:
    """Combine a repository and a tag into a new name for an image, such as `nginx:1.27`.

    The tag defaults to `latest`. Return None if `repository` is empty. Raises Rejected(INVALID).
    """
    if not repository:
        return None
    reference = parse(repository)
    if reference.digest:
        raise Rejected(Reason.INVALID, "cannot import digest reference")
    if tag:
        if not TAG.fullmatch(tag):
            raise Rejected(Reason.INVALID, "invalid tag format")
        return Reference(domain=reference.domain, path=reference.path, tag=tag)
    return reference.with_default_tag()
