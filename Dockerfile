# Builds the Lockkeeper image from source. See docs/operations/installation.md.
#
#   docker build --tag lockkeeper --build-arg LOCKKEEPER_COMMIT=$(git rev-parse --short HEAD) .

ARG RUST_IMAGE=rust:1-bookworm
ARG BASE_IMAGE=debian:bookworm-slim

FROM ${RUST_IMAGE} AS build
WORKDIR /source
COPY . .
ARG LOCKKEEPER_COMMIT=unknown
RUN cargo build --locked --profile dist --package lockkeeper-cli \
    && packaging/stage.sh target/dist/lockkeeper /stage

# `make dist` replaces this stage with prebuilt files: --build-context stage=DIRECTORY
FROM scratch AS stage
COPY --from=build /stage /

FROM ${BASE_IMAGE}
LABEL org.opencontainers.image.title="Lockkeeper" \
      org.opencontainers.image.description="Distributed lock service"
# Schedules need the base image's tzdata package.
RUN test -e /usr/share/zoneinfo/Europe/Berlin \
    && groupadd --gid 65532 lockkeeper \
    && useradd --no-log-init --key UID_MAX=65532 --uid 65532 --gid 65532 \
        --home-dir /nonexistent --shell /usr/sbin/nologin lockkeeper \
    && install -d -o 65532 -g 65532 -m 750 /var/lib/lockkeeper
COPY --from=stage /bin/lockkeeper /usr/bin/lockkeeper
COPY --from=stage /share/doc/lockkeeper /usr/share/doc/lockkeeper
COPY packaging/image/lockkeeper.toml /etc/lockkeeper/lockkeeper.toml

# The defaults are in a file, because variables would override a mounted configuration file.
ENV LOCKKEEPER_CONFIG=/etc/lockkeeper/lockkeeper.toml \
    LOCKKEEPER_LISTEN_UNIX=/var/lib/lockkeeper/client.sock
USER 65532:65532
VOLUME /var/lib/lockkeeper
EXPOSE 2379 2380
# The socket is on the data volume, so a storage stall can block the check. The retries outlast a
# stall of one minute, because some orchestrators replace an unhealthy container.
HEALTHCHECK --interval=10s --timeout=10s --start-period=30s --retries=5 \
    CMD ["/bin/sh", "-c", "lockkeeper health --url \"unix:$LOCKKEEPER_LISTEN_UNIX\" || exit 1"]
ENTRYPOINT ["/usr/bin/lockkeeper"]
CMD ["server"]
