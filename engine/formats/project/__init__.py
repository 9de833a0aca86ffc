"""The inventory of a Compose project's paths, which the engine sends and the plugins of the CLI decode."""
