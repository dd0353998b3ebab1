##@ Tests of deployments and platforms

.PHONY: test-s3 test-deploy test-kubernetes test-console test-monitoring test-platforms

# Needs micromamba, to install SeaweedFS.
test-s3: $(SEAWEED)/ready ## Test the object store on SeaweedFS, behind a proxy that injects faults
	PATH="$(CURDIR)/$(SEAWEED)/bin:$$PATH" \
		$(GO_TEST) -tags s3,invariants -count=1 -run ObjectStoreOnS3 $(TESTFLAGS) ./server

# Needs micromamba, to install Helm and GoReleaser. It builds for amd64 and arm64.
test-deploy: build dist $(K8S)/ready ## Test the Helm chart's templates and the packages
	$(WITH_RELEASE_TOOLS) $(WITH_DAEMON) $(GO_TEST) -tags deploy -count=1 -timeout 30m $(TESTFLAGS) ./deploy

# The two binaries of the Kubernetes suite's upgrade, and the older one's chart. While the recorded release is
# unsupported, the upgrade is from the working tree to the overlay that imitates the next release.
K8S_UPGRADE := bin/kubernetes-upgrade

.PHONY: kubernetes-upgrade-builds
kubernetes-upgrade-builds: build
	rm -rf $(K8S_UPGRADE) && mkdir -p $(K8S_UPGRADE)/source
	$(IS_RELEASE_SUPPORTED); if $$is_supported; then \
		git archive $(RELEASED) | tar -x -C $(K8S_UPGRADE)/source && \
		cp -r $(K8S_UPGRADE)/source/deploy/helm/kvtier $(K8S_UPGRADE)/chart && \
		$(GO) -C $(K8S_UPGRADE)/source $(UPGRADE_BUILD) -o ../older ./cmd/kvtier && \
		cp bin/kvtier $(K8S_UPGRADE)/newer; \
	else \
		cp -r deploy/helm/kvtier $(K8S_UPGRADE)/chart && \
		cp bin/kvtier $(K8S_UPGRADE)/older && \
		$(GO) run ./test/overlay -next $(K8S_UPGRADE)/source && \
		$(GO) $(UPGRADE_BUILD) -overlay $(K8S_UPGRADE)/source/overlay.json -o $(K8S_UPGRADE)/newer ./cmd/kvtier; fi
	rm -rf $(K8S_UPGRADE)/source

# Needs root, micromamba and cgroup v1.
test-kubernetes: $(SEAWEED)/ready kubernetes-upgrade-builds
test-kubernetes: build dist-packages $(K8S)/ready $(K8S_ROOTS)/ready ## Test the images and the Helm chart under real kubelets
	PATH="$(CURDIR)/bin:$(CURDIR)/$(K8S)/bin:$(CURDIR)/$(SEAWEED)/bin:$$PATH:/usr/sbin" $(WITH_DAEMON) \
		$(GO_TEST) -tags kubernetes -count=1 -timeout 0 -v $(TESTFLAGS) ./deploy

test-console: build ## Test the web console in Chromium, and save screenshots in bin/screenshots
	command -v chromium >/dev/null || .ci/need-packages chromium fonts-dejavu-core
	rm -rf bin/screenshots && mkdir bin/screenshots
	KVTIER_SCREENSHOTS="$(CURDIR)/bin/screenshots" $(WITH_DAEMON) \
		$(GO_TEST) -tags console -count=1 -parallel 3 $(TESTFLAGS) ./server/api/console

test-monitoring: ## Test the dashboard and the alerts with Prometheus
	{ command -v prometheus && command -v promtool; } >/dev/null || .ci/need-packages prometheus
	$(GO_TEST) -tags monitoring -count=1 -run 'AlertRules|EveryPanel' $(TESTFLAGS) ./deploy/monitoring

# The Debian release, architecture and kernel package of each guest.
GUEST_KERNELS        := 5.10-amd64 6.1-amd64 6.12-arm64-16k
guest-5.10-amd64     := bullseye amd64 linux-image-amd64
guest-6.1-amd64      := bookworm amd64 linux-image-amd64
guest-6.12-arm64-16k := trixie arm64 linux-image-arm64-16k

test-platforms: $(GUEST_KERNELS:%=$(GUESTS)/%/ready) ## Test on other kernels, on arm64 and across a power cut, in qemu
	for arch in amd64 arm64; do \
		GOARCH=$$arch $(GO) build -ldflags '$(LDFLAGS)' -o $(GUESTS)/$$arch/kvtier ./cmd/kvtier && \
		GOARCH=$$arch $(GO_TEST) -c -tags platforms -ldflags '-s -w' -o $(GUESTS)/$$arch/ ./test/platforms || exit 1; done
	$(GO) run ./test/overlay bin/failpoints
	GOARCH=amd64 $(GO) build $(FAILPOINT_FLAGS) -ldflags '-s -w' -o $(GUESTS)/amd64/kvtier-failpoints ./cmd/kvtier
	PATH="$$PATH:/usr/sbin" KVTIER_GUESTS="$(CURDIR)/$(GUESTS)" \
		$(GO_TEST) -tags platforms -count=1 -timeout 45m $(TESTFLAGS) ./test/platforms
