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
RUN groupadd --gid 65532 lockkeeper \
    && useradd --no-log-init --key UID_MAX=65532 --uid 65532 --gid 65532 \
        --home-dir /nonexistent --shell /usr/sbin/nologin lockkeeper \
    && install -d -o 65532 -g 65532 -m 750 /var/lib/lockkeeper
COPY --from=stage /bin/lockkeeper /usr/bin/lockkeeper
COPY --from=stage /share/doc/lockkeeper /usr/share/doc/lockkeeper

# With these addresses, the server refuses to start without LOCKKEEPER_TLS or LOCKKEEPER_INSECURE.
ENV LOCKKEEPER_DATA_DIR=/var/lib/lockkeeper \
    LOCKKEEPER_LISTEN=0.0.0.0:2379 \
    LOCKKEEPER_LISTEN_PEER=0.0.0.0:2380 \
    LOCKKEEPER_LISTEN_UNIX=/var/lib/lockkeeper/client.sock
USER 65532:65532
VOLUME /var/lib/lockkeeper
EXPOSE 2379 2380
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s \
    CMD ["/bin/sh", "-c", "lockkeeper health --url \"unix:$LOCKKEEPER_LISTEN_UNIX\" || exit 1"]
ENTRYPOINT ["/usr/bin/lockkeeper"]
CMD ["server"]
