# Adds the kvtier package to an engine's image, with the dependencies that it lacks or has in too old a version.
# Build from the repository root:
#   docker build -f deploy/engine.Dockerfile --build-arg BASE=vllm/vllm-openai:v0.36.0 client/python

ARG BASE

# A Dockerfile cannot return to the image's user, so root works in a stage of its own.
FROM $BASE AS build
USER 0

# An environment that uv has made has no pip.
RUN python3 -m pip --version || python3 -m ensurepip || uv pip install --python "$(command -v python3)" pip

# Unlike --target, --prefix leaves out what the image has. Its layout depends on the distribution.
RUN --mount=type=bind,target=/src python3 -m pip install --no-cache-dir --prefix /kvtier-prefix /src && \
    for packages in /kvtier-prefix/lib*/python*/*-packages /kvtier-prefix/local/lib*/python*/*-packages; do \
        if [ -d "$packages" ]; then cp -R "$packages/." /kvtier-packages || exit 1; fi; \
    done

FROM $BASE
COPY --from=build /kvtier-packages /opt/kvtier
ENV PYTHONPATH=/opt/kvtier${PYTHONPATH:+:$PYTHONPATH}
