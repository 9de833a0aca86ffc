"""Starts the fork server: `python -I -S __main__.py IMPORT_PATH CGROUP_VERSION MEMORY_HIERARCHY PIDS_HIERARCHY`."""

import sys

if __name__ == "__main__":
    sys.set_lazy_imports_filter(lambda *_: False)  # Workers cannot import, and neither can the standard library.
    sys.path[:0] = sys.argv[1].split(":")
    from engine.drivers.linux.sandbox.cgroups import Hierarchies
    from engine.drivers.linux.sandbox.server import main

    main(Hierarchies(int(sys.argv[2]), sys.argv[3], sys.argv[4]))
