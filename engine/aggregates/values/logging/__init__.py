"""Values of log drivers: their options, files and tags."""
