#!/bin/sh
# Builds a signed, static apt repository: `scripts/apt-repository.sh PACKAGES OUTPUT`.
# PACKAGES is a folder with Debian packages of Ishmael, of any versions. OUTPUT must not exist. It gets the suite `stable`,
# for all distributions, and the public key as ishmael.asc. APT_SIGNING_KEY has the private key in ASCII armor, without a passphrase;
# if that variable is empty, nothing is built. Needs apt-utils and gnupg.
set -eu
[ $# -eq 2 ] || { echo "usage: $0 PACKAGES OUTPUT" >&2; exit 2; }
if [ -z "${APT_SIGNING_KEY:-}" ]; then
    echo "No apt repository is built, because APT_SIGNING_KEY is not set."
    exit 0
fi
suite=stable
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
mkdir pool
for package in "$packages"/*.deb; do
    # Some web servers take a plus sign for a space.
    version=$(dpkg-deb --field "$package" Version | tr + -)
    cp "$package" "pool/ishmael_${version}_$(dpkg-deb --field "$package" Architecture).deb"
done
for architecture in $architectures; do
    index=dists/$suite/main/binary-$architecture/Packages
    mkdir -p "${index%/*}"
    apt-ftparchive --arch "$architecture" packages pool >"$index"
    gzip -9nk "$index"
done
field=APT::FTPArchive::Release
apt-ftparchive -o "$field::Origin=Ishmael" -o "$field::Label=Ishmael" -o "$field::Suite=$suite" \
    -o "$field::Codename=$suite" -o "$field::Components=main" -o "$field::Architectures=$architectures" \
    release "dists/$suite" >"$GNUPGHOME/Release"
gpg --batch --digest-algo SHA512 --clearsign --output "dists/$suite/InRelease" "$GNUPGHOME/Release"
echo "The apt repository in $2 has $(find pool -name '*.deb' | wc -l) packages."
