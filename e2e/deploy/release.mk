# Builds the machine images for the tests of installs and upgrades, and runs them. The Makefile includes this file.

##@ Test a release

DEBIAN := $(BUILD)/debian.tar
DEBIAN_CLOUD := $(BUILD)/debian-machine.tar
DEBIAN_DNF := $(BUILD)/debian-dnf.tar
AWS := $(CURDIR)/$(BUILD)/aws
CLOUDS := $(CURDIR)/$(BUILD)/clouds
CLIENTS := $(CURDIR)/$(BUILD)/clients

$(DEBIAN): INCLUDE := systemd
$(DEBIAN_CLOUD): INCLUDE := systemd,cloud-init,awscli,curl,ca-certificates,e2fsprogs,openssh-server,sudo
$(DEBIAN_DNF): INCLUDE := systemd,dnf,rpm,curl,ca-certificates,gpg

# An image is renamed into place only when it is complete, so that an interrupted run does not break the next run.
$(DEBIAN) $(DEBIAN_CLOUD) $(DEBIAN_DNF):
	@mkdir -p $(BUILD)
	mmdebstrap --variant=minbase --format=tar --include=$(INCLUDE) bookworm $@.partial
	mv $@.partial $@

.PHONY: e2e-release
e2e-release: $(KUBERNETES)/.pods $(DEBIAN) $(DEBIAN_CLOUD) $(DEBIAN_DNF) ## test installs and upgrades as in docs/install.md, the Helm chart's pods and the AWS modules' machines; needs root and tools/prerequisites.sh e2e-release
	$(MAKE) release TARGETS=linux/amd64 SIGNING_KEY=
	rm -rf $(BUILD)/previous && git clone -q . $(BUILD)/previous && git -C $(BUILD)/previous checkout -q $$(awk '/^[0-9]/ {commit = $$2} END {print commit}' RELEASES)
	$(BUILD)/previous/deploy/package/release.sh $(TOOLS) linux/amd64
	[ -e $(CLIENTS)/conda-meta/history ] || micromamba create -y -q -p $(CLIENTS) -c conda-forge opentofu=1.11 actionlint=1.7
	[ -e $(AWS)/conda-meta/history ] || micromamba create -y -q -p $(AWS) -c conda-forge terraform-provider-aws=6.46.0 moto=5.1.22
	[ -e $(CLOUDS)/conda-meta/history ] || micromamba create -y -q -p $(CLOUDS) -c conda-forge terraform-provider-google=7.33 terraform-provider-azurerm=4.74
	$(WITH_RELEASES) \
		IAPMESH_KUBERNETES=$(KUBERNETES) IAPMESH_BIN=$(CURDIR)/dist/iapmesh-linux-amd64 IAPMESH_RELEASE=$(CURDIR)/dist IAPMESH_PREVIOUS=$(CURDIR)/$(BUILD)/previous/dist IAPMESH_DEBIAN=$(CURDIR)/$(DEBIAN) \
		IAPMESH_DEBIAN_DNF=$(CURDIR)/$(DEBIAN_DNF) IAPMESH_CLIENTS=$(CLIENTS) IAPMESH_INGRESS_BIN=$(CURDIR)/dist/iapmesh-ingress-linux-amd64 \
		IAPMESH_DEBIAN_CLOUD=$(CURDIR)/$(DEBIAN_CLOUD) IAPMESH_AWS=$(AWS) IAPMESH_CLOUDS=$(CLOUDS) CI=true go test -vet=off -count=1 -timeout 90m -parallel 3 -v -p 1 -run '^TestRelease' $(ARGS) ./e2e ./e2e/deploy
