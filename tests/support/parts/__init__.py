"""Single parts of the engine, set up for a test."""
