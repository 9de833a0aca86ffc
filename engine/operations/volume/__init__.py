"""What clients do with the volumes of this node."""
