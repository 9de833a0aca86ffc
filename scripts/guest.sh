#!/usr/bin/env bash
# guest.sh TEST...: runs each test file (or test) in a new virtual machine with $ENGINE_VM (see the Makefile). Options
# of pytest may follow: guest.sh "tests/e2e/network/test_macvlan.py -k ipvlan". GUEST_TIMEOUT_S applies to each.
#
# The virtual machine gets the project as one archive and unpacks it at the same path. Through a shared folder,
# importing the engine's many small files would take an emulated machine minutes each time.
set -euo pipefail
cd "$(dirname "$0")/.."
project=$PWD
vm=${ENGINE_VM:-engine-vm}
command -v "$vm" >/dev/null || { echo "skipped: no $vm here (see ENGINE_VM)"; exit 0; }

pack=$(mktemp -d)
trap 'rm -rf "$pack"' EXIT
cp "$(PATH=.tools/cli/usr/bin:$PATH command -v docker)" "$pack/docker"
cp "$(command -v tini-static)" "$pack/docker-init"
# Compiled here, including pytest's own form of the tests, because an emulated machine takes half a minute for it.
env -u PYTHONDONTWRITEBYTECODE .venv/bin/python -m pytest --collect-only -qq "${@%% *}" >/dev/null
# Without the programs that check the code, and those for other tests.
tar -cf "$pack/project.tar" --exclude=./.git --exclude='./.*_cache' --exclude='./.tools/[!.]*' --exclude=./.venv/bin/ruff \
  --exclude='mypy*' --exclude='*mypyc*' --exclude=site-packages/pip .

# The virtual machine may have another version of Python than the environment.
python=$(.venv/bin/python -c 'import sys; print("python%d.%d" % sys.version_info[:2])')

status=0
for test in "$@"; do
  echo "== $test"
  (cd "$pack" && "$vm" run --timeout "${GUEST_TIMEOUT_S:-3600}" -- sh -ec "
    mkdir -p $project
    cp docker-init /usr/local/bin
    tar -xf project.tar -C $project
    export PATH=\$PWD:\$PATH ISHMAEL_PATIENCE=5 ISHMAEL_WATCHED=${ISHMAEL_WATCHED:-40}
    cd $project
    .venv/bin/python -c 'import pytest' 2>/dev/null || for name in python python3 $python; do
      ln -sf \"\$(command -v $python)\" .venv/bin/\$name
    done
    .venv/bin/python -m pytest --timeout ${GUEST_TIMEOUT_S:-3600} -p no:cacheprovider $test") || status=1
done
exit $status
