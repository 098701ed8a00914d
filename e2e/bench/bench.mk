# Runs the benchmarks of docs/performance.md. The Makefile includes this file.

##@ Benchmark

# Fail if any command in a pipeline fails.
bench: SHELL := /bin/bash
bench: .SHELLFLAGS := -eo pipefail -c

BENCH ?= .
COUNT ?= 1
# Build test binaries only for packages with benchmarks. go test runs one benchmark at a time, and never during a build.
BENCHED = $$(grep -rl --include='*_test.go' --exclude-dir=$(notdir $(INGRESS)) '^func Benchmark' . | xargs -n1 dirname | sort -u)

.PHONY: bench
bench: build $(TOOLS)/.tools ## benchmarks into .build/bench.txt (see docs/performance.md); BENCH=regexp COUNT=10, BASE=old.txt compares with an older run
	@mkdir -p $(BUILD)
	IAPMESH_BIN=$(CURDIR)/bin/iapmesh go test -run='^$$' -bench='$(BENCH)' -benchmem -count=$(COUNT) $(BENCHED) | tee $(BUILD)/bench.txt
	$(TOOLS)/benchstat $(BASE) $(BUILD)/bench.txt

.PHONY: bench-peers
bench-peers: build ## compare a node with other proxies: CPU time, latency, memory; OLD=binary adds an older node; PEERS, TURNS and TURN shorten the run
	IAPMESH_PEERS='$(or $(PEERS),all)' IAPMESH_TURNS=$(TURNS) IAPMESH_TURN=$(TURN) \
		IAPMESH_BIN=$(CURDIR)/bin/iapmesh IAPMESH_OLD=$(abspath $(OLD)) PATH="$$PATH:/usr/sbin" \
		go test -count=1 -v -timeout=2h -run '^TestPeers$$' $(ARGS) ./e2e/bench

RTT ?= 150ms

.PHONY: bench-distance
bench-distance: $(if $(BINARY),,build) ## measure latency and throughput between regions RTT (150ms) apart; needs root, nginx and nftables. ROWS and PATHS (regexps) select measurements; BINARY=file replaces all nodes, OLD=file only the nodes in OLD_AT (far)
	IAPMESH_RTT=$(RTT) IAPMESH_ROWS='$(value ROWS)' IAPMESH_PATHS='$(value PATHS)' IAPMESH_OLD=$(abspath $(OLD)) IAPMESH_OLD_AT=$(OLD_AT) \
		IAPMESH_BIN=$(abspath $(or $(BINARY),bin/iapmesh)) PATH="$$PATH:/usr/sbin" \
		go test -count=1 -v -timeout=1h -run '^TestDistance$$' $(ARGS) ./e2e/bench

MEMBERS ?= 3200

.PHONY: bench-gossip
bench-gossip: ## measure the cost of gossip in one region, doubling the pool until it reaches MEMBERS (3200) or this machine's capacity
	IAPMESH_GOSSIP_MEMBERS=$(MEMBERS) go test -run='^$$' -bench='^BenchmarkLargePool$$' -benchtime=1x -v -timeout=1h $(ARGS) ./cluster/gossip

RECORDS ?= 1000000 10000000
CHECKPOINT ?= 1s

.PHONY: bench-audit
bench-audit: build ## measure audit log searches, disk and memory use for each size in RECORDS; OLD=binary compares the CPU time to store a record; CHECKPOINT=5s signs less often than a real node, to finish sooner
	IAPMESH_AUDIT_RECORDS='$(RECORDS)' IAPMESH_AUDIT_CHECKPOINT=$(CHECKPOINT) \
		IAPMESH_BIN=$(CURDIR)/bin/iapmesh IAPMESH_OLD=$(abspath $(OLD)) \
		go test -count=1 -v -timeout=2h -run '^TestAuditScale$$' $(ARGS) ./e2e/bench

USERS ?= 2000 20000 200000

.PHONY: bench-users
bench-users: build ## measure the leader's startup and memory for each count in USERS, then renewals, queries and a failover; ROWS=failover or ROWS=lists selects measurements
	$(if $(findstring renewals,$(or $(ROWS),renewals)),go test -run='^$$' -bench='^BenchmarkRenewals$$' -benchtime=1x ./node/signin/signins)
	IAPMESH_USERS='$(USERS)' IAPMESH_ROWS='$(ROWS)' IAPMESH_BIN=$(CURDIR)/bin/iapmesh \
		go test -count=1 -v -timeout=1h -run '^TestUserScale$$' $(ARGS) ./e2e/bench

ROUTES ?= 4900

.PHONY: bench-routes
bench-routes: build ## compare a proxy's work per change, and "get route", with the latest release in a mesh of ROUTES (4900) routes; OLD=binary selects another release, PROFILES=dir saves CPU profiles
	old=$(if $(OLD),$(abspath $(OLD)),$$(tools/released.sh)/bin/iapmesh) && \
		IAPMESH_ROUTES=$(ROUTES) IAPMESH_PROFILES=$(abspath $(PROFILES)) IAPMESH_BIN=$(CURDIR)/bin/iapmesh IAPMESH_OLD=$$old \
		go test -count=1 -v -timeout=1h -run '^TestManyRoutes$$' $(ARGS) ./e2e/bench

NODES ?= 5000
PROGRAM ?= bin/iapmesh

.PHONY: bench-mesh
bench-mesh: build ## measure the resource use of a mesh of NODES (5000) hollow nodes; needs root and nftables. ROWS=regexp selects measurements, PROFILES=dir saves CPU profiles, PROGRAM=path measures another release
	IAPMESH_NODES=$(NODES) IAPMESH_SITES=$(SITES) IAPMESH_ROWS='$(ROWS)' IAPMESH_PROFILES=$(abspath $(PROFILES)) \
		IAPMESH_BIN=$(abspath $(PROGRAM)) PATH="$$PATH:/usr/sbin" \
		go test -count=1 -v -timeout=2h -run '^TestLargeMesh$(if $(SITES),Sites,Costs)$$' $(ARGS) ./e2e/bench

.PHONY: bench-joins
bench-joins: build ## measure 80 joins from one address, and a mass join among NODES (5000) hollow nodes; needs root and nftables. OLD=binary compares with an older release, PROFILES=dir saves CPU profiles
	IAPMESH_NODES=$(NODES) IAPMESH_OLD=$(abspath $(OLD)) IAPMESH_PROFILES=$(abspath $(PROFILES)) \
		IAPMESH_BIN=$(CURDIR)/bin/iapmesh PATH="$$PATH:/usr/sbin" \
		go test -count=1 -v -timeout=2h -run '^TestMassJoins$$' $(ARGS) ./e2e/bench

PROXIES ?= 2 4 8

.PHONY: bench-idle
bench-idle: build ## measure an idle mesh's traffic between three regions, for each number of real PROXIES per region; needs root. PROGRAM=path measures another release
	IAPMESH_PROXIES='$(PROXIES)' IAPMESH_BIN=$(abspath $(PROGRAM)) PATH="$$PATH:/usr/sbin" \
		go test -count=1 -v -timeout=1h -run '^TestIdleTraffic$$' $(ARGS) ./e2e/bench

.PHONY: bench-terraform
bench-terraform: build ## compare the CPU time of an empty plan for 100 routes with a plan for 100 terraform_data; needs terraform
	IAPMESH_PLAN_COST=true IAPMESH_BIN=$(CURDIR)/bin/iapmesh CI=true \
		go test -vet=off -count=1 -v -timeout=1h -run '^TestTerraformPlanCost$$' $(ARGS) ./e2e/deploy

INGRESSES ?= 1250

.PHONY: bench-ingress
bench-ingress: build ingress kubernetes ## the Ingress controller's latency, memory and writes with INGRESSES (1250) Ingresses; needs root and etcd
	IAPMESH_INGRESSES=$(INGRESSES) IAPMESH_KUBERNETES=$(KUBERNETES) CI=true PATH="$$PATH:/usr/sbin" \
		IAPMESH_BIN=$(CURDIR)/bin/iapmesh IAPMESH_INGRESS_BIN=$(CURDIR)/bin/iapmesh-ingress \
		go test -vet=off -count=1 -v -timeout=1h -run '^TestIngressControllerScale$$' $(ARGS) ./e2e/deploy
