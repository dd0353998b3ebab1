# An init container that copies the kvtier package into the volume at /kvtier, for a stock engine image.
# See docs/guides/serving-stacks.md. Build from the repository root:
#   docker build -f deploy/python.Dockerfile -t kvtier-python .

FROM docker.io/library/python:3.12-slim AS build
RUN --mount=type=bind,target=/src /src/deploy/image/python.sh /src/client/python /python

FROM docker.io/library/busybox:1.37
COPY --from=build /python /python
USER 65532:65532
ENTRYPOINT ["/bin/cp", "-R", "/python/.", "/kvtier"]
