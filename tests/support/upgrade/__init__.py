"""Projects for the tests of `docker upgrade`."""
