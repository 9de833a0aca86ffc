#!/bin/sh
# Starts the engine with the variables, ports and certificates of docker:dind.
# Arguments that begin with a dash, or follow `dockerd`, are the engine's. Others are a command to run in its place.
set -eu
certs=${DOCKER_TLS_CERTDIR:-}

# Keys are kept, so that clients with a copy still work after a restart.
make_key() {
    mkdir -p "$1"
    [ -s "$1/key.pem" ] || openssl genpkey -quiet -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$1/key.pem"
}

# Makes the certificate of `server` or `client`. Further arguments are for openssl.
issue() {
    role=$1
    shift
    make_key "$certs/$role"
    cp "$certs/ca/cert.pem" "$certs/$role/ca.pem"
    # Its warnings are shown only if it fails.
    output=$(openssl req -x509 -key "$certs/$role/key.pem" -subj "/CN=docker:dind $role" -days 825 \
        -CA "$certs/ca/cert.pem" -CAkey "$certs/ca/key.pem" -out "$certs/$role/cert.pem" \
        -addext basicConstraints=CA:FALSE -addext "extendedKeyUsage=${role}Auth" "$@" 2>&1) ||
        { echo "$output" >&2; exit 1; }
}

server_names() {
    for address in 127.0.0.1 ::1 $(hostname -I); do printf 'IP:%s,' "$address"; done
    for name in $(hostname; hostname -f 2>/dev/null) docker; do printf 'DNS:%s,' "$name"; done
    echo "DNS:localhost${DOCKER_TLS_SAN:+,$DOCKER_TLS_SAN}"
}

make_certificates() {
    # Certificates that somebody has supplied without the key of their CA are used as they are.
    if [ -s "$certs/server/cert.pem" ] && [ ! -s "$certs/ca/key.pem" ]; then return; fi
    make_key "$certs/ca"
    openssl req -x509 -key "$certs/ca/key.pem" -subj "/CN=docker:dind CA" -days 825 -out "$certs/ca/cert.pem" \
        -addext keyUsage=critical,digitalSignature,keyCertSign
    issue server -addext "subjectAltName=$(server_names)"
    issue client
    chmod 644 "$certs/client/key.pem" # The job may run as any user.
}

case ${1:--} in
-*)
    if [ -n "$certs" ]; then
        make_certificates
        set -- --host=tcp://0.0.0.0:2376 --tlsverify --tlscacert="$certs/server/ca.pem" \
            --tlscert="$certs/server/cert.pem" --tlskey="$certs/server/key.pem" "$@"
    else
        set -- --host=tcp://0.0.0.0:2375 --tls=false "$@"
    fi
    case ${DOCKER_HOST:-} in
    unix://*) set -- --host="$DOCKER_HOST" "$@" ;;
    *) set -- --host=unix:///var/run/docker.sock "$@" ;;
    esac
    ;;
dockerd) shift ;;
*)
    # As a job's image, it is the client of a service with the name `docker`.
    if [ -z "${DOCKER_HOST:-}" ] && [ ! -S /var/run/docker.sock ]; then
        export DOCKER_HOST=tcp://docker:2375
        [ ! -s "$certs/client/cert.pem" ] || DOCKER_HOST=tcp://docker:2376
    fi
    case ${DOCKER_HOST:-} in
    tcp://*) [ ! -s "$certs/client/cert.pem" ] || export DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH="${DOCKER_CERT_PATH:-$certs/client}" ;;
    esac
    exec "$@"
    ;;
esac

exec dockerd "$@"
