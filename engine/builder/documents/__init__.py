"""The documents around a build: manifests, provenance, cache exports and the results of frontends. Pure."""
