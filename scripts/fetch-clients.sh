#!/bin/sh
# Fetch the docker CLI, buildx and Compose for deploy/dind into build/clients/bin. They come from conda-forge, because
# Debian's are too old for commands such as `docker build --check`. Needs micromamba.
# To update one, change its version here, and then its checksum.
set -eu
cd "$(dirname "$0")/.."
clients=$PWD/build/clients
if [ "$(uname -m)" != x86_64 ]; then
    echo "Only programs for x86-64 are pinned. Put docker, docker-buildx and docker-compose into $clients/bin." >&2
    exit 1
fi

verify() {
    sha256sum --check --quiet <<EOF
eadde2f62650b286cffa1b0ea8b42447c3bcb39f67bf5804f83cce1cec818400  $clients/bin/docker
bf6afdb04f03d3f323141b4f67060c556b40149a48fafcc48af402111cdb572b  $clients/bin/docker-buildx
d75e97f3af6d7175468ac80fe0af503535aeb642a3bf39f22d6f8a7801f07bc4  $clients/bin/docker-compose
EOF
}

verify >/dev/null 2>&1 && exit 0
rm -rf "$clients"
micromamba create --quiet --yes --no-deps --prefix "$clients" --channel conda-forge \
    docker-cli=29.5.2=h280c20c_0 docker-buildx=0.34.1=hfc2019e_0 docker-compose=5.5.1=hfc2019e_0
verify || { rm -rf "$clients"; exit 1; }
