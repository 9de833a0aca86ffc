"""Describes a refused request: what was attempted, and why it failed."""

from engine.aggregates.system.refusal import CREATE_CONTAINER, DENIED, PULL_IMAGE, Refusal
from engine.lib.gocompat import regexp
from replay.output.to_plain import with_short_ids

_NAME_TAKEN = regexp.compile(r'Conflict\. The container name .* by container "([0-9a-f]{12})')


def attempt(refusal: Refusal) -> str:
    """Say what a refused request tried to do, as in `could not create web` or `was denied container.stop of web`."""
    if refusal.action == CREATE_CONTAINER and not refusal.denied:
        return f"could not create {refusal.subject or f'a container from {refusal.image}'}"
    if refusal.action == PULL_IMAGE and refusal.subject:
        return f"was not allowed to pull {with_short_ids(refusal.subject)}"
    return f"was denied {refusal.action}" + (f" of {with_short_ids(refusal.subject)}" if refusal.subject else "")


def lacks_image(refusal: Refusal) -> bool:
    """Return whether a request was refused because its image was not on the host.

    The log has no field for this, so the error message is tested.
    """
    return refusal.message.startswith("No such image")


def reason(refusal: Refusal) -> str:
    """Return why a request was refused: its error message, reworded if a name was taken or an image was missing."""
    if conflict := _NAME_TAKEN.match(refusal.message):
        return f"container {conflict[1]} has that name"
    if lacks_image(refusal):
        return f"the image {refusal.image} is not on the host"
    return with_short_ids(refusal.message).removeprefix(DENIED).rstrip(".")
