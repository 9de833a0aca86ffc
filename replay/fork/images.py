"""Commands for existing images, with the docker CLI's syntax: `tag app:v2 app:prod`, `rmi app:v1`."""

from __future__ import annotations

import argparse
from collections.abc import Iterator

from engine.aggregates.image.image import ImageState, ReportImageRemoved
from engine.planning import transactions
from engine.planning.image.references import tag_reference
from engine.planning.image.removal import Removal, RemovalPlans
from replay.fork import options
from replay.fork.command_context import CommandContext, Transaction
from replay.fork.options import Commands


def add(commands: Commands) -> None:
    options.add_command(commands, "tag", _tag, "image", "name")
    remove = options.add_command(commands, "rmi", _remove, "names")
    remove.add_argument("-f", "--force", action="store_true")
    remove.add_argument("--no-prune", action="store_true")


def _tag(arguments: argparse.Namespace, context: CommandContext) -> Iterator[Transaction]:
    images = context.branch.views().images
    image = images.find(arguments.image)
    reference = tag_reference(arguments.name, "")
    assert reference is not None, "there is a name"
    index = images.index_of(image, arguments.image)
    owner = images.owner(str(reference))
    yield transactions.tag(image.image_id, str(reference), owner, context.at, index)


def _remove(arguments: argparse.Namespace, context: CommandContext) -> Iterator[Transaction]:
    yield from _removal_transactions(
        context, *_plans(context).of(arguments.name, force=arguments.force), prune=not arguments.no_prune
    )


def _plans(context: CommandContext) -> RemovalPlans:
    views = context.branch.views()
    return RemovalPlans(views.images, views.containers)


def _removal_transactions(
    context: CommandContext, state: ImageState, removal: Removal, *, prune: bool
) -> Iterator[Transaction]:
    """Also remove parents without a name, and images that were only present as parts of an index."""
    yield removal.commands(state, context.at)
    if removal.delete:
        yield (removal_report(context, state),)
        parent = _plans(context).parent_left(state) if prune else None
        if parent is not None:
            yield from _removal_transactions(context, parent, Removal(names=(), delete=True), prune=True)
    for part in _plans(context).parts_left(state, removal.names):
        yield from _removal_transactions(context, part, Removal(names=(), delete=True), prune=prune)


def removal_report(context: CommandContext, state: ImageState) -> ReportImageRemoved:
    """Content that is not used otherwise is removed, too."""
    blobs, layers = context.branch.used_content(without=state.image_id)
    return ReportImageRemoved(
        image_id=state.image_id,
        layers=tuple(chain_id for chain_id in reversed(state.chain) if chain_id not in layers),
        blobs=tuple(digest for digest in sorted(state.blobs) if digest not in blobs),
    )
