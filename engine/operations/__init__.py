"""Use cases without HTTP. Routes, reactors and the builder call them."""
