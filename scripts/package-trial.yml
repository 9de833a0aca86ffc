# The stack of package-trial.sh: nginx, a CGI program and Redis. `/cgi-bin/order?NAME` answers the number of orders.
x-service: &service {image: shop, restart: always, stop_grace_period: 1s, entrypoint: [sh, -ec]}
services:
  web:
    <<: *service
    ports: ["8080:80"]
    depends_on: [api]
    command:
      - |
        mkdir -p /var/lib/nginx
        echo 'daemon off; master_process off; user root root; pid /pid; events {} http { access_log off; server {
          root /etc; location /cgi-bin/ { resolver 127.0.0.11 ipv6=off; set $$api api; proxy_pass http://$$api; } } }' >/nginx.conf
        exec nginx -c /nginx.conf
  api:
    <<: *service
    depends_on: [db]
    command:
      - |
        mkdir -p /www/cgi-bin
        cat >/www/cgi-bin/order <<'END'
        #!/bin/sh -e
        redis-cli -e -h db sadd orders "$$QUERY_STRING" >/dev/null
        count=$$(redis-cli -e -h db scard orders)
        printf 'Content-Type: text/plain\r\n\r\n%s' "$$count"
        END
        chmod +x /www/cgi-bin/order
        exec httpd -f -h /www
  db:
    <<: *service
    restart: unless-stopped
    volumes: ["data:/data"]
    command: [exec redis-server --dir /data --appendonly yes --appendfsync always --protected-mode no --hz 1]
volumes: {data: {}}
