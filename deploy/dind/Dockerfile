# An image that takes the place of docker:dind (docs/guides/sandboxes.md). In the root of the repository:
#   make package
#   scripts/fetch-clients.sh
#   docker build -t ishmael:dind --build-context dist=dist --build-context clients=build/clients/bin deploy/dind
FROM debian:trixie-slim
RUN --mount=from=dist,target=/dist \
    apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
        /dist/ishmael_*+python*_$(dpkg --print-architecture).deb ca-certificates git openssl tini \
    && rm -rf /var/lib/apt/lists/* \
    # A volume that was meant for Docker's data keeps Ishmael's, too.
    && ln -s docker/ishmael /var/lib/ishmael \
    && mkdir -p /certs/client && chmod 1777 /certs /certs/client
COPY --from=clients docker /usr/local/bin/
COPY --from=clients docker-buildx docker-compose /usr/local/libexec/docker/cli-plugins/
COPY dockerd.sh /usr/local/bin/dockerd
COPY entrypoint.sh /usr/local/bin/dockerd-entrypoint.sh
ENV DOCKER_TLS_CERTDIR=/certs
VOLUME /var/lib/docker
EXPOSE 2375 2376
ENTRYPOINT ["dockerd-entrypoint.sh"]
