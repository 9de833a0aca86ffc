"""Values that describe images and their content."""
