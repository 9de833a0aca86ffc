"""Plugins: other programs that extend the engine. See docs/internals/design/plugins.md."""
