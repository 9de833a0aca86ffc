"""Projections with given contents."""

from unittest.mock import Mock

import pytest

from engine.planning.claims import Claims
from engine.projections.events.feed import EventsFeed
from engine.projections.views import Views


@pytest.fixture
def views() -> Views:
    return Views.empty(EventsFeed())


def claims_of(views: Views) -> Claims:
    """Return the claims in projections, as they are now, when no event waits for the disk."""
    return Claims(views, Mock(position=0, pending=lambda _: []))
