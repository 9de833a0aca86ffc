"""What a container's first process does between clone and exec."""
