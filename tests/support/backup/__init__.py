"""What the tests of `docker backup` share."""
