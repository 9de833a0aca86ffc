"""The routes of the engine itself."""
