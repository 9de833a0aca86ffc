#!/bin/sh
# Fetch programs for the tests into .tools/. They are not installed, because their packages would start services.
#   docker-registry   a registry on loopback
#   runc, crun        foreign OCI runtimes, and the JSON schema of their configuration
#   docker            the CLI, unless one of version 28 is on PATH; version 26 if no newer one can be fetched
#   docker compose    version 2, as a plugin of the CLI; docker buildx, too
#   a current Compose and buildx from conda-forge, if the machine has micromamba: Debian's lack newer features
#   weed              SeaweedFS from conda-forge, a server with the protocol of S3
#   cosign            signs images
#   restic            backs up a project, also to OpenSSH's sftp-server
#   skopeo, dockerd   other programs with which images are exchanged
# The tests prefer these programs to those on PATH, so they pass whichever Docker the machine has.
#   iptables, ufw, firewalld, fail2ban   into a root of their own, which a test lays over a host of its own
# With the argument `clients`, it fetches only the CLI and its plugins, for the demo. With `core`, it fetches what
# `make test` needs.
# Idempotent: existing programs are not fetched again. Needs apt-get and dpkg-deb; root only if package lists are
# missing.
set -eu
cd "$(dirname "$0")/.."
tools=$PWD/.tools
mkdir -p "$tools"

# apt-get needs package lists to find and download packages.
ls /var/lib/apt/lists/*_Packages* >/dev/null 2>&1 || apt-get update -qq

fetch() { # package, a file it must bring
    [ -e "$tools/$2" ] && return 0
    work=$(mktemp -d)
    # As root throughout: apt's own download user cannot enter a private directory, and says so for each package.
    # APT_OPTIONS are words, not one.
    # shellcheck disable=SC2086
    (cd "$work" && apt-get ${APT_OPTIONS:-} -o APT::Sandbox::User=root download -qq "$1") || { rm -rf "$work"; return 1; }
    dpkg-deb -x "$work"/*.deb "$work/root"
    # Debian 12 still has some libraries in /lib.
    for folder in "$work"/root/lib/*-linux-gnu; do
        [ -d "$folder" ] && mkdir -p "$tools/usr/lib" && cp -a "$folder" "$tools/usr/lib/"
    done
    # Libraries and programs only: no units, no configuration.
    for part in usr/bin usr/sbin usr/lib usr/libexec usr/share/gocode; do
        [ -d "$work/root/$part" ] && mkdir -p "$tools/$part" && cp -a "$work/root/$part/." "$tools/$part/"
    done
    rm -rf "$work"
    [ -e "$tools/$2" ] || { echo "$1 has no $2" >&2; return 1; }
    echo "$1"
}

# Run a command with the packages of another release of Debian: from the machine's own mirror, checked with its own
# keyring, and with separate package lists. Fails on other distributions.
with_release() ( # release, command
    archive=$(apt-get indextargets --format '$(REPO_URI) $(CODENAME)' 'Created-By: Packages' 'Origin: Debian' |
        awk '$2 !~ /-/ {print $1; exit}')
    [ -n "$archive" ] || return 1
    lists=$(mktemp -d)
    trap 'rm -rf "$lists"' EXIT
    mkdir -p "$lists/lists/partial" "$lists/cache/archives/partial"
    : >"$lists/status"
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $archive $1 main" >"$lists/sources.list"
    APT_OPTIONS="-o Dir::Etc::sourcelist=$lists/sources.list -o Dir::Etc::sourceparts=- -o Dir::Cache=$lists/cache"
    APT_OPTIONS="$APT_OPTIONS -o Dir::State::lists=$lists/lists -o Dir::State::status=$lists/status"
    shift
    # shellcheck disable=SC2086
    apt-get $APT_OPTIONS -o APT::Sandbox::User=root update -qq && "$@"
)

candidate() { LC_ALL=C apt-cache policy "$1" 2>/dev/null | sed -n 's/ *Candidate: *//p'; }

major_version() { # a CLI, which may be missing or unable to run
    major=$("$1" --version 2>/dev/null | sed -n 's/^Docker version \([0-9]*\).*/\1/p')
    echo "${major:-0}"
}
is_at_least() { [ "$(major_version "$2")" -ge "$1" ]; } # version, CLI

# The CLI needs only the C library. It has its own folder, because usr/bin/docker comes with dockerd, and some tests
# need that older one.
fetch_cli() ( # the oldest version that will do, and a release of Debian that has it
    cli=$tools/cli
    is_at_least "$1" "$cli/usr/bin/docker" && return 0
    [ "$(major_version docker)" -eq 28 ] && rm -rf "$cli" && return 0
    tools=$(mktemp -d "$cli.XXXXXX") # An older CLI stays until there is a better one.
    if dpkg --compare-versions "$(candidate docker.io | grep '^[0-9]')" ge "$1"; then
        fetch docker-cli usr/bin/docker 2>/dev/null || fetch docker.io usr/bin/docker
    else
        with_release "$2" fetch docker-cli usr/bin/docker
    fi
    if is_at_least "$1" "$tools/usr/bin/docker"; then
        chmod 755 "$tools" && rm -rf "$cli" && mv "$tools" "$cli"
    else
        rm -rf "$tools"
        is_at_least "$1" docker && rm -rf "$cli"
    fi
)

# Debian 12 has only compose 1, which is another program, and no buildx. There these plugins of the CLI come from the
# next release.
plugins=usr/libexec/docker/cli-plugins
fetch_plugins() {
    missing=
    has_plugin compose || fetch_own compose docker-compose-v2 docker-compose || missing=docker-compose
    has_plugin buildx || fetch_own buildx docker-buildx || missing="$missing docker-buildx"
    # shellcheck disable=SC2086 # a list of names
    [ -z "$missing" ] || with_release trixie fetch_each_plugin $missing
}

fetch_each_plugin() { # packages
    status=0
    for package in "$@"; do
        fetch "$package" "$plugins/$package" || status=1
    done
    return $status
}

has_plugin() { [ -e "$tools/$plugins/docker-$1" ]; }

fetch_own() { # plugin, packages that may bring it: where the machine's own release has it
    plugin=$1
    shift
    for package in "$@"; do
        case $(candidate "$package") in
            ""|"(none)"|1.*) ;;
            *) fetch "$package" "$plugins/docker-$plugin"; return ;;
        esac
    done
    return 1
}

# A few tests use flags of version 28, such as `--mount type=image`. Debian 12 and 13 can take it only from Debian's
# testing release, which a mirror may lack or have let expire. Nothing else depends on that release.
if [ "${1:-}" = clients ] || ! fetch_cli 28 forky; then
    fetch_cli 26 trixie || { echo "a docker CLI of version 26 or later is needed: put one on PATH" >&2; exit 1; }
    [ "${1:-}" = clients ] || echo "no docker CLI of version 28: the tests that need one will be skipped" >&2
fi
fetch_plugins || echo "no docker compose or buildx: their tests will use the CLI's own, or be skipped" >&2
[ "${1:-}" != clients ] || exit 0

fetch docker-registry usr/bin/docker-registry
fetch runc usr/sbin/runc
fetch libyajl2 "usr/lib/$(uname -m)-linux-gnu/libyajl.so.2"
fetch crun usr/bin/crun
ln -sf ../sbin/runc "$tools/usr/bin/runc"
fetch golang-github-opencontainers-specs-dev usr/share/gocode/src/github.com/opencontainers/runtime-spec/schema

libraries="usr/lib/$(uname -m)-linux-gnu"
lacks() { # program, a library
    LD_LIBRARY_PATH=$tools/$libraries ldd "$tools/usr/bin/$1" | grep -q "$2.*not found"
}

fetch_current() ( # a package of conda-forge with its version, and its program
    [ ! -e "$tools/current/$2" ] || return 0
    command -v micromamba >/dev/null || return 1
    work=$(mktemp -d "$tools/current.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    micromamba create --quiet --yes --no-deps --root-prefix "$work/root" --prefix "$work/env" \
        --channel conda-forge "$1" || return 1
    mkdir -p "$tools/current"
    cp -L "$work/env/bin/$2" "$work/" && mv "$work/$2" "$tools/current/" && echo "$1"
)
fetch_current docker-compose=5.5.1 docker-compose ||
    echo "no micromamba, or no current Compose: the tests that need it will be skipped" >&2
fetch_current docker-buildx=0.34.1 docker-buildx ||
    echo "no micromamba, or no current buildx: the tests that need it will be skipped" >&2

# It is in sbin on Debian, and in bin on Ubuntu.
fetch_dockerd() {
    if [ ! -e "$tools/usr/bin/dockerd" ]; then
        fetch docker.io usr/sbin/dockerd 2>/dev/null && ln -sf ../sbin/dockerd "$tools/usr/bin/dockerd"
    fi
    fetch containerd usr/bin/containerd || return 1
    ! lacks dockerd libdevmapper || fetch libdevmapper1.02.1 "$libraries/libdevmapper.so.1.02.1"
}
fetch_dockerd || echo "no dockerd: its tests will be skipped" >&2

# `docker backup` needs version 0.18, which Debian has since release 13.
fetch_restic() {
    ! "$tools/usr/bin/restic" version 2>/dev/null | grep -q '^restic 0\.1[0-7]\.' || rm "$tools/usr/bin/restic"
    [ ! -e "$tools/usr/bin/restic" ] || return 0
    if dpkg --compare-versions "$(candidate restic | grep '^[0-9]')" ge 0.18; then
        fetch restic usr/bin/restic
    else
        with_release trixie fetch restic usr/bin/restic
    fi
}
fetch_restic || echo "no restic of version 0.18: the tests of backups need one on PATH" >&2
[ "${1:-}" != core ] || exit 0

fetch_current seaweedfs=4.18 weed || echo "no micromamba, or no SeaweedFS: the tests of caches in S3 will be skipped" >&2
fetch openssh-sftp-server usr/lib/openssh/sftp-server
.venv/bin/python -c 'from tests.crash.stack import image_archive; image_archive()' ||
    echo "no image with PostgreSQL: the drill of a backup will be skipped" >&2

# Shared libraries that a minimal machine lacks; the names are those of Debian 12 and later.
fetch_skopeo() {
    fetch skopeo usr/bin/skopeo || return 1
    lacks skopeo libgpgme || return 0
    fetch libgpgme11 "$libraries/libgpgme.so.11" 2>/dev/null || fetch libgpgme11t64 "$libraries/libgpgme.so.11"
    fetch libassuan0 "$libraries/libassuan.so.0" 2>/dev/null || fetch libassuan9 "$libraries/libassuan.so.9"
    ! lacks skopeo libgpg-error || fetch libgpg-error0 "$libraries/libgpg-error.so.0"
}
fetch_skopeo || echo "no skopeo: its tests will be skipped" >&2

# Debian 12 does not have it.
fetch_cosign() {
    [ ! -e "$tools/usr/bin/cosign" ] || return 0
    fetch cosign usr/bin/cosign 2>/dev/null || with_release trixie fetch cosign usr/bin/cosign
}
fetch_cosign || echo "no cosign: the tests of signatures will be skipped" >&2

# With their configuration, and with the dependencies that this machine lacks.
fetch_firewalls() (
    [ ! -e "$tools/firewalls/usr/bin/fail2ban-server" ] || return 0
    work=$(mktemp -d "$tools/firewalls.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    cd "$work"
    needed=$(apt-get -s install --no-install-recommends iptables ufw firewalld fail2ban | awk '$1 == "Inst" {print $2}')
    # shellcheck disable=SC2086 # a list of names
    apt-get -o APT::Sandbox::User=root download -qq iptables ufw firewalld fail2ban $needed || return 1
    mkdir -p root/usr/lib root/usr/bin root/usr/sbin
    for folder in lib bin sbin; do ln -s "usr/$folder" "root/$folder"; done
    for package in *.deb; do
        dpkg-deb --fsys-tarfile "$package" | tar -x --keep-directory-symlink -C root || return 1
    done
    # What the packages' scripts would do.
    for program in iptables ip6tables; do
        for suffix in "" -restore -save; do ln -sf xtables-nft-multi "root/usr/sbin/$program$suffix"; done
    done
    cp root/usr/share/ufw/iptables/*.rules root/usr/share/ufw/ufw.conf root/etc/ufw/ || return 1
    rm -rf "$tools/firewalls"
    mv root "$tools/firewalls"
    echo firewalls
)
fetch_firewalls || echo "no ufw and firewalld: their tests will be skipped" >&2
