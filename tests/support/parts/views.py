"""Projections with given contents."""

from __future__ import annotations

import pytest

from engine.projections.events.feed import EventsFeed
from engine.projections.views import Views


@pytest.fixture
def views() -> Views:
    return Views.empty(EventsFeed())
