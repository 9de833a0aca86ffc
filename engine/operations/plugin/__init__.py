"""Managed plugins. See docs/design/plugins.md."""
