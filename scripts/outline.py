"""The API's routes without an engine behind them: for lists of routes."""

from unittest.mock import MagicMock

from engine.api.app import create_app
from engine.api.http.app import EngineApp
from engine.config.daemon import DaemonConfig


def outline() -> EngineApp:
    """Return an application that must not serve requests."""
    return create_app(MagicMock(settings=MagicMock(config=DaemonConfig())))
