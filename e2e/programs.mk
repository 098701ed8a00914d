# Installs the third-party programs that several end-to-end suites use. The Makefile includes this file.

##@ Programs for end-to-end tests

AXE := $(BUILD)/axe

$(AXE)/.installed: e2e/axe/package.json e2e/axe/package-lock.json
	mkdir -p $(AXE) && cp $^ $(AXE)
	! command -v npm >/dev/null || { npm ci --prefix $(AXE) --no-audit --no-fund && touch $@; }

MCP := $(CURDIR)/$(BUILD)/mcp

.PHONY: mcp
mcp: $(MCP)/.installed ## install MCP clients, a server and the conformance suite, with Node.js 26 from conda-forge; needs micromamba

$(MCP)/.installed: e2e/mcp/package.json e2e/mcp/package-lock.json
	$(REMOVE_ABSOLUTE) $(MCP) && mkdir -p $(MCP) && cp $^ $(MCP)
	micromamba create -y -q -p $(MCP)/node -c conda-forge nodejs=26
	PATH=$(MCP)/node/bin:$$PATH npm ci --prefix $(MCP) --ignore-scripts --no-audit --no-fund
	@touch $@

GRPC := $(CURDIR)/$(BUILD)/grpc

.PHONY: grpc
grpc: $(GRPC)/.installed ## install grpcurl and the Node.js packages for the tests of docs/api.md; needs micromamba and npm

$(GRPC)/.installed: docs/examples/node/package.json docs/examples/node/package-lock.json
	$(REMOVE_ABSOLUTE) $(GRPC) && mkdir -p $(GRPC) && cp $^ $(GRPC)
	micromamba create -y -q -p $(GRPC)/grpcurl -c conda-forge grpcurl=1.9
	npm ci --prefix $(GRPC) --ignore-scripts --no-audit --no-fund
	@touch $@

KUBERNETES := $(CURDIR)/$(BUILD)/kubernetes

.PHONY: kubernetes
kubernetes: $(KUBERNETES)/.installed ## install Kubernetes and Helm for the tests of the chart and of kubectl, from conda-forge; needs micromamba

$(KUBERNETES)/.installed:
	$(REMOVE_ABSOLUTE) $(KUBERNETES)
	micromamba create -y -q -p $(KUBERNETES) -c conda-forge kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34 \
		kubernetes-helm=4.2 terraform-provider-helm=3.1 coredns
	@touch $@

# Installs the programs needed to run and test pods. Debian packages are only unpacked, so that they start no services.
$(KUBERNETES)/.pods: $(KUBERNETES)/.installed
	$(REMOVE_ABSOLUTE) $(KUBERNETES)/debian && mkdir $(KUBERNETES)/debian
	micromamba install -y -q -p $(KUBERNETES) -c conda-forge grpcurl
	cd $(KUBERNETES)/debian && apt-get -qq download containerd runc containernetworking-plugins busybox-static && \
		for package in *.deb; do dpkg -x $$package . && rm $$package || exit; done
	@touch $@
