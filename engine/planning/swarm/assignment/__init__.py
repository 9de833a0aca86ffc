"""What a manager assigns to a node, and the containers and network state that follow from it."""
