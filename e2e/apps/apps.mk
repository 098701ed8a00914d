# Installs and runs the tests with third-party software. The Makefile includes this file.

##@ Test with third-party software

MCP_CLIENTS := $(CURDIR)/$(BUILD)/mcp-clients

$(MCP_CLIENTS)/.installed: e2e/mcp-clients/package.json e2e/mcp-clients/package-lock.json | mcp
	mkdir -p $(MCP_CLIENTS) && cp $^ $(MCP_CLIENTS)
	PATH=$(MCP)/node/bin:$$PATH npm ci --prefix $(MCP_CLIENTS) --ignore-scripts --no-audit --no-fund
	@touch $@

APPS := $(BUILD)/apps

# Each program has its own environment, with the package of its name unless a row below says otherwise.
APP_NAMES := caddy code-server django duckdb gitea grpcurl jupyterhub jupyterlab mysql nginx postgresql seaweedfs \
	superset traefik
APP_django := django=6.0 gunicorn
APP_duckdb := duckdb-cli
APP_gitea := gitea=1.25
APP_jupyterhub := jupyterhub=5.4 jupyterlab=4 pyjwt cryptography
APP_mysql := mysql-server=9.6 mysql-client=9.6
APP_postgresql := postgresql=18
APP_superset := superset=4.1 'flask-limiter<3.13' 'marshmallow<4' 'setuptools<80'

$(APPS)/%/conda-meta/history:
	micromamba create -y -q -p $(CURDIR)/$(APPS)/$* -c conda-forge $(or $(APP_$*),$*)

.PHONY: e2e-apps
e2e-apps: build mcp $(MCP_CLIENTS)/.installed $(APPS)/.installed $(APP_NAMES:%=$(APPS)/%/conda-meta/history) $(KUBERNETES)/.pods ## test with third-party software: identity providers, ingresses, databases, git, npm, Jupyter, a browser; needs root and tools/prerequisites.sh e2e-apps
	cp e2e/apps/*.mjs $(APPS)
	status=0; \
	IAPMESH_BIN=$(CURDIR)/bin/iapmesh IAPMESH_APPS=$(CURDIR)/$(APPS) IAPMESH_MCP=$(MCP) IAPMESH_MCP_CLIENTS=$(MCP_CLIENTS) CI=true \
		go test -vet=off -count=1 -timeout 120m -v -run '^Test(MCPInterop|SessionLifecycle|SAMLInterop|IngressInterop|DeviceInterop|TCPInterop|SSHInterop|PostgresInterop|PostgresSpeed|MySQLInterop|MySQLSpeed|WindowsUnderWine|ClientInterop|LargeFiles|StalledWatches|WebAppInterop|CrossSiteForms|InstallableApps|SingleSignOn)' $(ARGS) ./e2e || status=1; \
	IAPMESH_BIN=$(CURDIR)/bin/iapmesh IAPMESH_APPS=$(CURDIR)/$(APPS) IAPMESH_KUBERNETES=$(KUBERNETES) CI=true \
		go test -vet=off -count=1 -timeout 30m -v -run '^Test(KubectlWithPods|BehindNAT.+)$$' $(ARGS) ./e2e || status=1; \
	IAPMESH_APPS=$(CURDIR)/$(APPS) \
		go test -vet=off -count=1 -timeout 30m -v -run '^Test(Stores|Bucket)' $(ARGS) ./audit/... ./integration || status=1; \
	IAPMESH_APPS=$(CURDIR)/$(APPS) \
		go test -vet=off -count=1 -timeout 30m -v -run '^TestRealProviders$$' $(ARGS) ./integration/idpsuite || status=1; \
	exit $$status

$(APPS)/.installed: e2e/apps/package.json e2e/apps/package-lock.json
	@command -v npm >/dev/null || { echo 'make e2e-apps needs npm: on Debian, apt-get install npm'; exit 1; }
	mkdir -p $(APPS) && cp $^ $(APPS)
	npm ci --prefix $(APPS) --no-audit --no-fund && touch $@
