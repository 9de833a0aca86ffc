"""The API without an engine, for Quart's own tools: `quart --app scripts.routes routes` lists all routes."""

from scripts.outline import outline

app = outline()
