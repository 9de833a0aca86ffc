# A shop (deployments.py): nginx passes orders to a web service, which stores them in PostgreSQL and queues them in Redis.
name: shop

x-service: &service
  image: shop
  pull_policy: never
  init: true
  restart: unless-stopped

x-release: &release
  image: ${WEB}
  init: true
  restart: unless-stopped
  environment: {PGHOST: db, PGUSER: nobody, PGDATABASE: postgres, PGCONNECT_TIMEOUT: 2}

services:
  db:
    <<: *service
    user: nobody
    volumes: ["db:/tmp"]
    stop_signal: SIGINT
    environment: {PGDATA: /tmp/db}
    command:
      - sh
      - -ec
      - |
        if [ ! -d /tmp/db ]; then
          initdb --no-sync
          echo 'host all all all trust' >> /tmp/db/pg_hba.conf
        fi
        exec postgres -h '*' -k /tmp
    healthcheck: {test: "pg_isready -h 127.0.0.1", interval: 2s, retries: 30}
  queue:
    <<: *service
    command: [redis-server, --protected-mode, "no", --appendonly, "yes", --dir, /data]
    volumes: ["queue:/data"]
  migrate:
    <<: *release
    restart: "no"
    command: [sh, -e, /app/migrate]
    depends_on: {db: {condition: service_healthy}}
  web:
    <<: *release
    command: [sh, /app/web]
    expose: [80]
    depends_on:
      migrate: {condition: service_completed_successfully}
      queue: {condition: service_started}
  worker:
    <<: *release
    image: ${WORKER}
    command: [sh, /app/worker]
    depends_on: [db, queue]
  proxy:
    <<: *service
    command: [nginx, -c, /nginx.conf, -e, stderr]
    volumes: ["${FOLDER}/nginx.conf:/nginx.conf:ro"]
    stop_signal: SIGQUIT
    ports: ["8080:80"]
    depends_on: [web]

volumes:
  db:
  queue:
