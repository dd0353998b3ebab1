# Adds the kvtier package to an engine's image. Build from the repository root:
#   docker build -f deploy/engine.Dockerfile --build-arg BASE=vllm/vllm-openai:v0.36.0 client/python

ARG BASE
FROM $BASE
RUN --mount=type=bind,target=/src python3 -m pip install --no-cache-dir /src
