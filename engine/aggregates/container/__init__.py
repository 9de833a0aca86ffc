"""The aggregate of a container, and that of an exec. Start with commands.py and events.py."""
