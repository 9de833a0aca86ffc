"""Values that describe volumes."""
