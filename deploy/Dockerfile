# Build from the repository root:
#   docker build -f deploy/Dockerfile --build-arg VERSION=$(git describe --always) -t kvtier .

FROM docker.io/library/golang:1.26-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends libibverbs1 ibverbs-providers
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY . .
ARG VERSION=dev
RUN make build VERSION="$VERSION" && deploy/packaging/notices.sh >bin/notices && \
    deploy/image/rootfs.sh bin/kvtier bin/notices /rootfs

FROM scratch
COPY --from=build /rootfs/system/ /
COPY --from=build --chown=65532:65532 /rootfs/writable/ /
USER 65532:65532
ENV PATH=/usr/bin KVTIER_DIR=/var/lib/kvtier KVTIER_SOCKET=/run/kvtier/kvtier.sock
# 7440: gRPC API. 7441: peer traffic. 7442: gossip. 7446: metrics and health checks.
EXPOSE 7440 7441 7442 7442/udp 7446
ENTRYPOINT ["/usr/bin/kvtier"]
CMD ["serve"]
