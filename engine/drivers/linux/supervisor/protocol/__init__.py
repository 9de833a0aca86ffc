"""The messages between the engine, the supervisor and the copier."""
