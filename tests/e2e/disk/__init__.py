"""The engine keeps its disk from filling."""
