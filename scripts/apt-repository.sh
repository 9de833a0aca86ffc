#!/bin/sh
# Builds a signed, static apt repository: `scripts/apt-repository.sh PACKAGES OUTPUT`.
# PACKAGES is a folder with Debian packages of Ishmael, of any versions. OUTPUT must not exist. It gets a suite for each
# distribution, and the public key as ishmael.asc. APT_SIGNING_KEY has the private key in ASCII armor, without a passphrase;
# if that variable is empty, nothing is built. Needs apt-utils and gnupg.
set -eu
[ $# -eq 2 ] || { echo "usage: $0 PACKAGES OUTPUT" >&2; exit 2; }
if [ -z "${APT_SIGNING_KEY:-}" ]; then
    echo "No apt repository is built, because APT_SIGNING_KEY is not set."
    exit 0
fi
suites="bookworm=3.11 noble=3.12 trixie=3.13 resolute=3.14"
architectures="amd64 arm64"
packages=$(realpath "$1")
ls "$packages"/*.deb >/dev/null

GNUPGHOME=$(mktemp -d)
export GNUPGHOME
trap 'gpgconf --kill gpg-agent; rm -rf "$GNUPGHOME"' EXIT
printenv APT_SIGNING_KEY | gpg --batch --quiet --import

mkdir "$2"
cd "$2"
gpg --armor --export >ishmael.asc
for entry in $suites; do
    suite=${entry%=*}
    mkdir -p "pool/$suite"
    for package in "$packages"/*.deb; do
        version=$(dpkg-deb --field "$package" Version)
        [ "${version##*+py}" = "${entry#*=}" ] || continue
        # Some web servers take a plus sign for a space.
        cp "$package" "pool/$suite/ishmael_${version%+py*}_$(dpkg-deb --field "$package" Architecture).deb"
    done
    for architecture in $architectures; do
        index=dists/$suite/main/binary-$architecture/Packages
        mkdir -p "${index%/*}"
        apt-ftparchive --arch "$architecture" packages "pool/$suite" >"$index"
        gzip -9nk "$index"
    done
    field=APT::FTPArchive::Release
    apt-ftparchive -o "$field::Origin=Ishmael" -o "$field::Label=Ishmael" -o "$field::Suite=$suite" \
        -o "$field::Codename=$suite" -o "$field::Components=main" -o "$field::Architectures=$architectures" \
        release "dists/$suite" >"$GNUPGHOME/Release"
    gpg --batch --digest-algo SHA512 --clearsign --output "dists/$suite/InRelease" "$GNUPGHOME/Release"
done
echo "The apt repository in $2 has $(find pool -name '*.deb' | wc -l) packages."
