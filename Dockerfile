# Image Cloud's programs in a small image. compose.yaml builds it; docs/containers.md says with which settings.
ARG IMAGE_BASE=debian:bookworm-slim
ARG IMAGE_RUST=rust:1-bookworm

FROM ${IMAGE_BASE} AS runtime
# New volumes take owner and mode from these directories. The operator's secrets have a volume of their own.
RUN useradd --uid 8001 --create-home --shell /bin/bash cloud \
    && install -d -o cloud -g cloud -m 0700 /data /secrets /secrets/operator
WORKDIR /opt/image-cloud
ENV PATH=/opt/image-cloud:$PATH CLOUD_CONFIG=/opt/image-cloud/cluster.toml CLOUD_DATA=/data
COPY --chown=cloud deploy/cluster.toml deploy/demo-entrypoint.sh ./
# A checkout may have CRLF line endings, no executable bits, or files that only their owner can read.
RUN sed -i 's/\r$//' demo-entrypoint.sh && chmod 755 demo-entrypoint.sh
USER cloud

# With programs that were built outside.
FROM runtime AS prebuilt
ARG PROGRAMS=target/release
# As patterns, beside a file that there is, they may be missing: older builders pass through here on their way to the last stage.
COPY --chown=cloud deploy/cluster.toml ${PROGRAMS}/cloud-nod[e] ${PROGRAMS}/clien[t] ${PROGRAMS}/dem[o] ./
ARG IMAGE_TARGET
RUN [ "$IMAGE_TARGET" != prebuilt ] || cloud-node --version \
    || { echo "error: $PROGRAMS has no binaries that run in this image" >&2; \
         echo "hint: build the binaries, or set IMAGE_BASE to a compatible image" >&2; exit 1; }

FROM ${IMAGE_RUST} AS build
WORKDIR /source
# Only what Cargo needs, so that editing a setting or adding photos does not repeat the build.
COPY Cargo.toml Cargo.lock ./
COPY .cargo .cargo
COPY benches benches
COPY crates crates
COPY examples examples
COPY src src
COPY tests tests
ARG CARGO_OPTIONS="--profile dist --features dist --bin cloud-node --bin client --bin demo"
RUN CARGO_INCREMENTAL=0 cargo build --locked $CARGO_OPTIONS \
    && mkdir /binaries \
    && find target -maxdepth 2 -type f -executable -exec mv -t /binaries {} + \
    && rm -r target

FROM runtime AS built
# The base image has no CA certificates, which an S3 store with HTTPS needs.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /binaries/ ./
