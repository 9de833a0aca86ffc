"""The files of containers: their read-write layers, and `docker cp`."""
