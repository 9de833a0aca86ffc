# A shop (stack.py): nginx passes orders to an API, which queues them in Redis; workers move them to PostgreSQL.
version: "3.8"

x-common: &common
  image: shop
  init: true
  networks: [back]

x-probe: &probe {interval: 1s, start_period: 5m, retries: 30}

x-pinned: &pinned
  placement: {constraints: [node.labels.data == yes]}

services:
  front:
    <<: *common
    command: [nginx, -c, /nginx.conf, -e, stderr]
    configs: [nginx.conf]
    stop_signal: SIGQUIT
    ports: ["8080:80"]
    healthcheck: {<<: *probe, test: "wget -qO- 127.0.0.1"}
    deploy:
      replicas: 3
      restart_policy: {delay: 1s}
      update_config: {order: start-first, failure_action: rollback, monitor: 1s, delay: 1s}
      rollback_config: {order: start-first, monitor: 1s}
  api:
    <<: *common
    command: [httpd, -f, -h, /www]
    configs: [{source: order, target: /www/cgi-bin/order, mode: 0555}]
    deploy: {mode: global}
  queue:
    <<: *common
    command: [redis-server, --protected-mode, "no", --appendonly, "yes", --dir, /data]
    volumes: ["queue:/data"]
    deploy: *pinned
  worker:
    <<: *common
    secrets: [password]
    command:
      - sh
      - -c
      - |
        export PGPASSWORD=$$(cat /run/secrets/password)
        while sleep 0.5; do
          orders=$$(timeout 5 redis-cli -h queue srandmember orders 50) && [ "$$orders" ] &&
          printf 'insert into orders values (%s) on conflict do nothing;' $$orders |
            timeout 5 psql -v ON_ERROR_STOP=1 -h db -U nobody postgres &&
          timeout 5 redis-cli -h queue srem orders $$orders
        done
    deploy: {replicas: 2}
  db:
    <<: *common
    user: nobody
    secrets: [password]
    volumes: ["db:/tmp"]
    stop_signal: SIGINT
    environment: {PGDATA: /tmp/db}
    command:
      - sh
      - -ec
      - |
        if [ ! -d /tmp/db ]; then
          initdb --no-sync --pwfile /run/secrets/password
          echo 'host all all all scram-sha-256' >> /tmp/db/pg_hba.conf
          echo 'create table orders (id int primary key)' | postgres --single postgres
        fi
        exec postgres -h '*' -k /tmp
    healthcheck: {<<: *probe, test: "pg_isready -h /tmp"}
    deploy: *pinned

networks:
  back: {internal: true}
volumes:
  queue:
  db:
secrets:
  password: {external: true}
configs:
  nginx.conf: {external: true}
  order: {external: true}
