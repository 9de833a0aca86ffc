"""Plugins: other programs that extend the engine. See docs/design/plugins.md."""
