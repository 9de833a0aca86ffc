#!/usr/bin/env bash
# guest.sh TEST...: runs each test file (or test) in a new virtual machine (scripts/vm.py).
# Options of pytest may follow: guest.sh "tests/e2e/network/test_macvlan.py -k ipvlan".
# GUEST_TIMEOUT_S applies to each. With VM_ARCHITECTURE=arm64, the guest has that architecture.
#
# The virtual machine gets the project as one archive and unpacks it at the same path. Through a shared folder,
# importing the engine's many small files would take an emulated machine minutes each time.
set -euo pipefail
cd "$(dirname "$0")/.."
project=$PWD

pack=$(mktemp -d)
trap 'rm -rf "$pack"' EXIT
# Without what other trials write, which may run meanwhile. The programs that check the code or build the site are left
# out too, because they are half of the files.
unused=(--exclude=./build --exclude=./dist --exclude=./tests/output --exclude=./.venv/bin/ruff --exclude='mypy*'
  --exclude='*mypyc*' --exclude=site-packages/{pip,babel,grpc_tools,material,mkdocs})

# The guest borrows this machine's programs, and its interpreter, because it has an older Python.
pack_for_amd64() {
  cp "$(PATH=.tools/cli/usr/bin:$PATH command -v docker)" "$pack/docker"
  cp "$(command -v tini-static)" "$pack/docker-init"
  cp .tools/usr/libexec/docker/cli-plugins/docker-compose .tools/usr/sbin/runc "$pack"
  # Compiled here, including pytest's own form of the tests, because an emulated machine takes half a minute for it.
  env -u PYTHONDONTWRITEBYTECODE .venv/bin/python -m pytest --collect-only -qq "${@%% *}" >/dev/null
  tar -cf "$pack/project.tar" "${unused[@]}" ./* ./.venv
  python=$(realpath .venv/bin/python)
  prefix=$(.venv/bin/python -c 'import sys; print(sys.base_prefix)')
  library=$(.venv/bin/python -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')
  [ "$prefix" = /usr ] || library=$prefix/lib
  tar -cPf "$pack/python.tar" --exclude=site-packages --exclude='config-3*' "$python" "$library"
}

# The guest has its own programs. It gets the packages' interpreter, and the locked libraries for it.
pack_for_arm64() {
  prefix=$project/build/arm64/python
  python=$prefix/bin/python
  libraries=$project/build/arm64/.venv/lib/python$(cat .python-version)/site-packages
  if ! cat requirements.lock python.lock | cmp -s - build/arm64/installed; then
    rm -rf build/arm64
    .venv/bin/python -m scripts.package.interpreter fetch --architecture arm64 "$prefix"
    .venv/bin/python - "$libraries" <<'END'
import sys
from pathlib import Path
from scripts.package import interpreter, wheels
wheels.install_locked(Path("requirements.lock"), Path(sys.argv[1]), interpreter.ARCHITECTURES["arm64"])
END
    rm -rf "$libraries/bin"
    cp -r .venv/lib/*/site-packages/*ishmael* "$libraries"
    echo "home = $prefix/bin" >build/arm64/.venv/pyvenv.cfg
    cat requirements.lock python.lock >build/arm64/installed
  fi
  .venv/bin/python -m compileall -q engine replay tests scripts "$libraries" "$prefix/lib"
  tar -cPf "$pack/python.tar" "$prefix"
  tar -cf "$pack/project.tar" "${unused[@]}" --exclude=./.venv/lib ./* ./.venv
  tar -rf "$pack/project.tar" "${unused[@]}" -C build/arm64 ./.venv
  ln -s /usr/bin/tini-static "$pack/docker-init"
}

"pack_for_${VM_ARCHITECTURE:-amd64}" "$@"

status=0
for test in "$@"; do
  echo "== $test"
  (cd "$pack" && "$project/.venv/bin/python" "$project/scripts/vm.py" --timeout "${GUEST_TIMEOUT_S:-3600}" -- sh -ec "
    mkdir -p $project
    cp docker-init /usr/local/bin
    [ -e $python ] || tar -xPf python.tar
    tar -xf project.tar -C $project
    export PATH=\$PWD:\$PATH ISHMAEL_TRIAL=guest ISHMAEL_CLIENTS_ON_PATH=1 ISHMAEL_PATIENCE=${ISHMAEL_PATIENCE:-5} ISHMAEL_SAMPLES=${ISHMAEL_SAMPLES:-} ISHMAEL_SEED=${ISHMAEL_SEED:-}
    cd $project
    for name in .venv/bin/python*; do ln -sf $python \$name; done
    .venv/bin/python -m pytest --timeout ${GUEST_TIMEOUT_S:-3600} -p no:cacheprovider $test") || status=1
done
exit $status
