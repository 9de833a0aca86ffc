#!/bin/bash
# The life of a package in guests with Debian 13 and systemd: `make trial NAME=guest PART=package`. The first and the second share a data
# root. The third has a running dockerd and an ordinary user. The fourth has SELinux. PARTS chooses among them, and
# REUSE=1 takes the packages of the last run.
set -euo pipefail
trial=$PWD/dist/trial
answers() { curl -fsS --retry "$1" --retry-all-errors --retry-delay 2 -m 60 http://127.0.0.1:"${2:-8080}"/passwd >/dev/null; }
orders() { # a new order, the number of all
    for _ in {1..30}; do
        [ "$(curl -fsS -m 60 "http://127.0.0.1:8080/cgi-bin/order?$1" || true)" != "$2" ] || return 0
        sleep 3
    done
    return 1
}

shop_layer() ( # Debian's nginx and Redis, with their libraries
    mkdir -p "$trial/shop/root/usr/"{bin,lib} && cd "$trial/shop"
    apt-get -o APT::Sandbox::User=root download -qq nginx redis-tools libjemalloc2 liblzf1 libatomic1
    for each in *.deb; do dpkg -x "$each" all; done
    cp all/usr/sbin/nginx all/usr/bin/redis-cli root/usr/bin
    cp all/usr/bin/redis-check-rdb root/usr/bin/redis-server
    LD_LIBRARY_PATH=$(echo all/usr/lib/*-linux-*) ldd root/usr/bin/* >libraries
    awk '$2 == "=>" {print $3}' libraries | sort -u | xargs cp -t root/usr/lib
    cp --parents "$(awk '$1 ~ /ld-linux/ {print $1; exit}' libraries)" root
    tar -C root -cf layer.tar .
)

prepare() {
    rm -rf "$trial"
    .venv/bin/python -m scripts.package deb --version 1 2 --output "$trial"
    shop_layer
    .venv/bin/python - <<END
from pathlib import Path
from tests.support.images import busybox_layer, image_of, write_docker_archive
write_docker_archive("$trial/busybox.tar", "busybox:latest")
shop = image_of(busybox_layer(), Path("$trial/shop/layer.tar").read_bytes(), compress="none", Env=["PATH=/bin:/usr/bin"])
Path("$trial/shop.tar").write_bytes(shop.docker_archive("shop:latest"))
END
    cp "$(PATH=.tools/usr/bin:.tools/cli/usr/bin:$PATH command -v docker)" "$trial"
    # The guests have no network, so they borrow these programs and the libraries that they lack.
    programs=$(command -v newuidmap newgidmap slirp4netns)
    mkdir -p "$trial"/lent/usr/{bin,lib}
    cp -p $programs "$trial/lent/usr/bin"
    ldd $programs | awk '$2 == "=>" && /slirp|subid|glib/ {print $3}' | sort -u | xargs cp -t "$trial/lent/usr/lib"
    (cd "$trial" && apt-get -o APT::Sandbox::User=root download -qq dbus-user-session && dpkg -x dbus-user*.deb lent)
    scripts/install-packages.sh secilc
    { printf '(category c%d)\n' {0..1023}; echo "(categoryorder (" c{0..1023} "))"; } >"$trial/categories.cil"
    secilc -o "$trial/policy" -f /dev/null tests/support/selinux.cil "$trial/categories.cil"
}

if [ $# = 0 ]; then
    [ -n "${REUSE-}" ] || prepare
    failed=
    for part in ${PARTS-first second third fourth}; do
        boot=
        case $part in
        first) rm -f "$trial/data.img" && mkfs.ext4 -q "$trial/data.img" 512M ;;
        second) [ -z "$failed" ] || continue ;;
        fourth) boot=--boot=security=selinux ;;
        esac
        .venv/bin/python scripts/vm.py --timeout 3000 $boot -- "$0" $part || failed="$failed $part"
    done
    [ -z "$failed" ] || { echo "failed:$failed" >&2; exit 1; }
    exit
fi

PS4='+ ${SECONDS}s '
set -x
trap 'journalctl -u ishmael --no-pager | tail -40' ERR
cp "$trial/docker" /usr/local/bin
echo force-unsafe-io >/etc/dpkg/dpkg.cfg.d/trial
web() { # the port, further options
    docker load -q -i /tmp/busybox.tar
    docker run -d --name web --stop-timeout 1 -p "$1:80" "${@:2}" busybox httpd -f -h /etc
    answers 150 "$1"
}

install -m 644 "$trial/busybox.tar" /tmp

if [ "$1" = fourth ]; then
    mountpoint -q /sys/fs/selinux || mount -t selinuxfs none /sys/fs/selinux
    dd if="$trial/policy" of=/sys/fs/selinux/load bs=1M
    echo 1 >/sys/fs/selinux/enforce
    mkdir -p /etc/selinux/targeted/contexts /etc/ishmael /srv/{plain,own,all}
    printf 'process = "u:r:container_t:s0"\nfile = "u:object_r:container_file_t:s0"\n' >/etc/selinux/targeted/contexts/lxc_contexts
    cp .tools/usr/sbin/runc /usr/local/bin
    echo '{"selinux-enabled": true, "runtimes": {"runc": {"path": "runc"}}}' >/etc/ishmael/daemon.json
    dpkg -i "$trial"/ishmael_1*.deb
    touch /srv/{plain,own,all}/f
    web 8080 -t -v /srv/plain:/plain -v /srv/own:/own:Z -v /srv/all:/all:z -v data:/data
    writes='for each in plain own all data etc dev/shm; do (: >>/$each/f) 2>/dev/null && echo $each; done; true'
    label=$(docker inspect -f '{{.ProcessLabel}}' web)
    [ "$(docker exec web cat /proc/{1,self}/attr/current | tr -d '\0')" = "$label$label" ]
    [ "$(docker exec web sh -c "$writes" | xargs)" = "own all data etc dev/shm" ]
    other() { docker run --rm -v /srv/plain:/plain -v /srv/own:/own -v /srv/all:/all "$@" busybox sh -c "$writes" | xargs; }
    [ "$(other)" = "all etc dev/shm" ]
    [ "$(other --pid container:web)" = "own all etc dev/shm" ]
    [ "$(other --security-opt label=disable)" = "plain own all etc dev/shm" ]
    [ "$(other --runtime runc)" = "all etc dev/shm" ]
    echo "the package has passed with SELinux"
    exit
fi

if [ "$1" = third ]; then
    cp -an "$trial/lent/usr" /
    cp -L .tools/usr/bin/{dockerd,containerd,containerd-shim-runc-v2,runc} .tools/usr/sbin/docker-proxy /usr/local/bin
    systemd-run --unit containerd -p Type=notify -p TimeoutStartSec=900 containerd
    systemd-run --unit docker -p Type=notify -p TimeoutStartSec=900 dockerd --containerd /run/containerd/containerd.sock
    web 8081
    dpkg -i "$trial"/ishmael_1*.deb
    docker context create ishmael --docker host=unix:///run/ishmael.sock
    DOCKER_CONTEXT=ishmael web 8082
    docker -c ishmael run --rm --link web busybox sh -c 'wget -qO- $WEB_PORT_80_TCP_ADDR/passwd'
    docker run --rm --link web busybox sh -c 'wget -qO- $WEB_PORT_80_TCP_ADDR/passwd'
    ishmaeld doctor

    useradd -m -u 1500 carol
    loginctl enable-linger carol
    systemctl start user@1500
    carol() { setpriv --reuid carol --regid carol --init-groups --reset-env env -C / XDG_RUNTIME_DIR=/run/user/1500 "$@"; }
    docker() { carol docker -H unix:///run/user/1500/docker.sock "$@"; }
    set -E
    trap 'journalctl _UID=1500 --no-pager | tail -40' ERR
    carol systemctl --user enable --now ishmael
    web 8080 --memory 64m --pids-limit 50
    docker update --cpus 0.5 web
    [ "$(docker exec web cat /sys/fs/cgroup/{memory,pids,cpu}.max | xargs)" = "67108864 50 50000 100000" ]
    docker pause web
    docker unpause web
    docker run --rm busybox wget -qO- 10.0.2.15:8080/passwd
    carol systemctl --user stop ishmael
    carol ishmaeld --rootless & # from a shell, outside the delegated cgroups
    curl -fs --retry 150 --retry-all-errors --retry-delay 5 --unix-socket /run/user/1500/docker.sock localhost/_ping
    answers 30
    docker run --rm --network host --pids-limit 7 busybox grep -x 7 /sys/fs/cgroup/pids.max
    docker stats --no-stream
    kill "$(cat /run/user/1500/ishmael.pid)"
    wait
    carol ishmaeld teardown --rootless
    [ "$(pgrep -cu carol 'httpd|slirp' || true)" = 0 ]

    dpkg -r ishmael
    answers 0 8081
    [ ! -e /sys/class/net/ish0 ]
    command docker ps | grep web
    echo "the package has passed beside Docker, and without root"
    exit
fi

mkdir /var/lib/ishmael
mount -o loop "$trial/data.img" /var/lib/ishmael
dpkg -i "$trial"/ishmael_1*.deb

if [ "$1" = first ]; then
    docker load -q -i "$trial/shop.tar"
    .tools/usr/bin/docker-compose -p shop -f scripts/package-trial.yml up -d
    orders first 1
    [ "$(docker exec shop-db-1 cat /proc/1/oom_score_adj)" = 0 ]
    sync
    exit # without a shutdown
fi

answers 150
orders second 2
replay why shop-web-1
before=$(docker inspect -f '{{.State.Pid}}' shop-{web,api,db}-1)
engine=$(systemctl show -P MainPID ishmael)
set +x
while [ ! -e /tmp/done ]; do docker volume create >/dev/null && echo api || echo lost; sleep 1; done >/tmp/api &
while [ ! -e /tmp/done ]; do answers 0 && echo web || echo lost; sleep 0.5; done >/tmp/web &
set -x
dpkg -i "$trial"/ishmael_2*.deb
touch /tmp/done
wait
sort /tmp/api /tmp/web | uniq -c
[ "$(cat /tmp/api /tmp/web | grep -c lost)" = 0 ]
[ "$(systemctl show -P MainPID ishmael)" != "$engine" ]
[ "$(docker inspect -f '{{.State.Pid}}' shop-{web,api,db}-1)" = "$before" ]
orders second 2

dpkg -r ishmael
left=$({ find /etc /run /usr/lib /usr/bin /usr/share/{doc,man} -xdev; ip link; nft list tables; ps -eo args; } |
    grep -E '[i]shmael|docker0|docker\.sock|: br-|[h]ttpd -f|[n]ginx|[r]edis-server' | grep -v -e 'grep' -e '\.mount' || true)
[ -z "$left" ]
[ -s /var/lib/ishmael/events.db ]
echo "the package has passed"
