# On an unsupported system, the demos and tests stop before anything is built. The container works on a copy, so
# that it leaves no files of root in the clone.
HOST := $(shell uname -s)/$(shell uname -m)
ifeq ($(filter Linux/x86_64 Linux/aarch64 Linux/arm64,$(HOST)),)
ifneq ($(filter demo% test%,$(MAKECMDGOALS)),)
DOCKER_ARCH  := $(if $(filter %/arm64 %/aarch64,$(HOST)),arm64,amd64)
DOCKER_SETUP := $(if $(filter-out demo,$(MAKECMDGOALS)),apt-get update && apt-get install -y python3-venv && )
$(info docker run --rm --init --platform linux/$(DOCKER_ARCH) -v "$(CURDIR)":/src:ro -w /kvtier golang:1.26-bookworm \
	sh -c '$(DOCKER_SETUP)cp -r /src/. . && make clean $(MAKECMDGOALS)')
$(error kvtier needs Linux on amd64 or arm64, not $(HOST); run the Docker command above)
endif
endif
