"""The practice cluster of the swarm's tutorial."""

from __future__ import annotations

PRACTICE = "Practice on one machine"
