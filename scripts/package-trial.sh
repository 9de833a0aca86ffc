#!/bin/bash
# The life of a package in two guests with Debian 13 and systemd, which share a data root: `make guest-package`.
set -euo pipefail
trial=$PWD/dist/trial
answers() { curl -fsS --retry "$1" --retry-all-errors --retry-delay 2 -m 60 http://127.0.0.1:8080/passwd >/dev/null; }

if [ $# = 0 ]; then
    rm -rf "$trial"
    for version in 1 2; do .venv/bin/python -m scripts.package deb --python 3.13 --version $version --output "$trial"; done
    .venv/bin/python -c "from tests.support.images import *; write_docker_archive('$trial/busybox.tar', 'busybox:latest')"
    mkfs.ext4 -q "$trial/data.img" 256M
    for part in first second; do "$ENGINE_VM" run --timeout 3000 -- "$0" $part; done
    exit
fi

set -x
trap 'journalctl -u ishmael --no-pager | tail -40' ERR
cp .tools/usr/bin/docker /usr/local/bin
mkdir /var/lib/ishmael
mount -o loop "$trial/data.img" /var/lib/ishmael
dpkg -i "$trial"/ishmael_1*.deb

if [ "$1" = first ]; then
    docker load -i "$trial/busybox.tar"
    .tools/usr/bin/docker-compose -p shop -f - up -d <<END
services:
  web: {image: busybox, command: httpd -f -h /etc, ports: ["8080:80"], restart: always, stop_grace_period: 1s}
  db: {image: busybox, command: sleep 100000, volumes: ["data:/data"], restart: unless-stopped, stop_grace_period: 1s}
volumes: {data: {}}
END
    answers 30
    [ "$(docker exec shop-db-1 cat /proc/1/oom_score_adj)" = 0 ]
    sync
    exit # without a shutdown
fi

answers 30
replay why shop-web-1
before=$(docker inspect -f '{{.State.Pid}}' shop-web-1 shop-db-1)
engine=$(systemctl show -P MainPID ishmael)
set +x
while [ ! -e /tmp/done ]; do docker volume create >/dev/null && echo api || echo lost; done >/tmp/api &
while [ ! -e /tmp/done ]; do answers 0 && echo web || echo lost; sleep 0.5; done >/tmp/web &
set -x
dpkg -i "$trial"/ishmael_2*.deb
touch /tmp/done
wait
sort /tmp/api /tmp/web | uniq -c
[ "$(cat /tmp/api /tmp/web | grep -c lost)" = 0 ]
[ "$(systemctl show -P MainPID ishmael)" != "$engine" ]
[ "$(docker inspect -f '{{.State.Pid}}' shop-web-1 shop-db-1)" = "$before" ]

dpkg -r ishmael
left=$({ find /etc /run /usr/lib /usr/bin /usr/share/{doc,man} -xdev; ip link; nft list tables; ps -eo args; } |
    grep -E '[i]shmael|docker0|docker\.sock|: br-|[h]ttpd -f' | grep -v -e 'grep' -e '\.mount' || true)
[ -z "$left" ]
[ -s /var/lib/ishmael/events.db ]
echo "the package has passed"
