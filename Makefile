# `make` lists the targets. They need only Go unless their description says otherwise.
# Variables in capitals can be set on the command line.

GO ?= go
BENCH ?= .
COUNT ?= 1
FUZZTIME ?= 10s
NODES ?= 5
SEEDS ?= 5000
DURATION ?= 1h
QEMU ?= qemu-aarch64
PGO ?= cmd/starling/release.pgo
# To skip compiling GoReleaser, install this version (conda-forge has it as goreleaser) and set GORELEASER=goreleaser.
GORELEASER ?= $(GO) run github.com/goreleaser/goreleaser/v2@v2.20.7

GO_LDFLAGS := -s -w -buildid=
# The trace exporter's gRPC library would otherwise link debugging pages that no port serves.
GO_TAGS := grpcnotrace
GOLANGCI := $(GO) run github.com/golangci/golangci-lint/v2/cmd/golangci-lint@v2.16.0

.DEFAULT_GOAL := help

.PHONY: help
help: ## list these targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "%-12s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: build
build: ## build bin/starling: static, optimized, and reproducible; PGO=off compiles faster
	CGO_ENABLED=0 $(GO) build -pgo=$(PGO) -trimpath -tags=$(GO_TAGS) -ldflags='$(GO_LDFLAGS)' -o bin/starling ./cmd/starling

.PHONY: release
release: ## build archives, Debian and client packages in bin/release; PLATFORMS=linux/amd64 builds fewer (needs git, pip and npm)
	GO='$(GO)' GO_LDFLAGS='$(GO_LDFLAGS)' GO_TAGS='$(GO_TAGS)' PGO='$(PGO)' PLATFORMS='$(PLATFORMS)' GORELEASER='$(GORELEASER)' \
		deploy/package/release.sh

# The profile is not named default.pgo, because then go run and the tests would use it too, and recompile every dependency.
.PHONY: pgo
pgo: ## record a new CPU profile for the optimizations of make build (needs Python)
	$(MAKE) build PGO=off
	bench/guard/pgo.py bin/starling cmd/starling/release.pgo

.PHONY: run
run: PGO = off
run: build ## run a local cluster of NODES (5); Ctrl-C stops it
	bin/starling dev --nodes $(NODES)

.PHONY: check
check: cross ## check formatting, vet, other platforms, layers and linters before a commit (needs git)
	@unformatted=$$("$$($(GO) env GOROOT)/bin/gofmt" -l .); \
	if [ -n "$$unformatted" ]; then echo "run gofmt -w on:"; echo "$$unformatted"; exit 1; fi
	.ci/lint/run
	$(GOLANGCI) run
	$(GO) vet -C internal/dev/e2e -tags e2e ./...
	$(GO) test -count=1 -vet=off ./internal/dev/layers

.PHONY: docs
docs: ## regenerate the references: commands, configuration, metrics, error codes, Redis commands, complexity and OpenAPI
	$(GO) test ./cmd/starling/internal/cli ./node ./node/api/httpd ./node/api/openapi ./internal/redis ./node/growthtest \
		-run='Reference$$' -update

.PHONY: cross
cross: ## type-check the node for macOS, FreeBSD and ARM, and the client packages for Windows too
	$(GO) run ./internal/dev/typecheck darwin/arm64 ./cmd/starling ./client/...
	$(GO) run ./internal/dev/typecheck freebsd/amd64 ./cmd/starling ./client/...
	$(GO) run ./internal/dev/typecheck linux/arm ./cmd/starling ./client/...
	$(GO) run ./internal/dev/typecheck linux/arm64 ./cmd/starling ./client/...
	$(GO) run ./internal/dev/typecheck windows/amd64 ./client/...

.PHONY: test
test: ## run the fast tests; SLOW=1 adds the slow tests and all regression seeds, and TRIALS=all also makes all random runs
	$(GO) test -timeout=30m ./...

.PHONY: e2e
e2e: ## run the tests of both modules, including those that start processes, a browser or Helm
	SLOW=1 $(GO) test -tags e2e -timeout=30m ./...
	$(GO) test -C internal/dev/e2e -count=1 -tags e2e -timeout=30m ./...

# The power cut tests need an ext4 ioctl that QEMU does not pass on to the kernel.
.PHONY: test-arm64
test-arm64: ## run the storage tests for linux/arm64 in an emulator (needs qemu-user)
	@command -v $(QEMU) >/dev/null || { echo "$(QEMU) is missing: install qemu-user"; exit 1; }
	GOOS=linux GOARCH=arm64 CGO_ENABLED=0 TRIALS=few SLOW=1 STARLING_TEST_EMULATOR=$(QEMU) \
		$(GO) test -exec=$(QEMU) -tags e2e -vet=off -short -skip='^TestPowerCut' $(OPTIONS) ./node/storage/...

.PHONY: race
race: ## run the tests under the race detector (needs a C compiler)
	$(GO) test -race -run=. ./...

.PHONY: fuzz
fuzz: ## run every fuzz target for FUZZTIME (10s)
	$(GO) run ./chaos/fuzz -each=$(FUZZTIME)

.PHONY: chaos
chaos: ## inject random faults into real processes for DURATION (1h); ROW=n, 3,4,5 or all runs rows of the scorecard, SIZE=full whole
ifdef ROW
	$(GO) run ./chaos/scorecard -rows=$(ROW) -size=$(or $(SIZE),short)
else
	$(GO) run ./cmd/starling chaos --duration $(DURATION) --source . $(if $(SEED),--seed $(SEED))
endif

# The slice leaves out the faults that may end a node by design, and clocks, whose program takes minutes to build.
.PHONY: chaos-slice
chaos-slice: ## inject the faults of one seed for three minutes, as CI does
	$(GO) run ./cmd/starling chaos --seed 1 --duration 150s --hold 2s --rest 1s --rate 50 --set partitions=64 \
		--faults kill,kill-all,pause,restart-empty,restart-old,layout+kill,layout+cut,cut,one-way,bridge,flap \
		--faults delay+loss+duplicate+corrupt,frozen-disk,slow-disk,failing-disk,power-cut,descriptors,processor

.PHONY: linearizable
linearizable: ## check every data command on real processes under faults, for DURATION (1h) (needs redis-server)
	@command -v redis-server >/dev/null || { echo "redis-server is missing: install version 7 or later"; exit 1; }
	$(GO) test ./chaos/replay -tags e2e -count=1 -timeout=0 -v -run='^TestLinearizable$$' -replay.for=$(DURATION) $(OPTIONS)

# The previous release, for the tests of upgrades. It is built from this repository's history, which a shallow clone lacks.
bin/starling-0.8:
	rm -rf bin/_0.8 && mkdir -p bin/_0.8 && git archive 5fe3a978 | tar -x -C bin/_0.8
	CGO_ENABLED=0 $(GO) build -C bin/_0.8 -trimpath -pgo=off -buildvcs=false -o ../starling-0.8 ./cmd/starling
	rm -rf bin/_0.8

.PHONY: bench
bench: ## run the benchmarks that match BENCH (.), COUNT (1) times
	@$(GO) test -run='^$$' -bench='$(BENCH)' -benchmem -count=$(COUNT) ./...

.PHONY: bench-indexes
bench-indexes: DOCUMENTS = 300000
bench-indexes: ## measure what secondary indexes cost, with DOCUMENTS (300000) on five nodes; ARGS=-indexes.home makes them linearizable
	$(GO) test ./bench/indexes -count=1 -timeout=2h -run=TestFigures -v -args -indexes.documents=$(DOCUMENTS) $(ARGS)

.PHONY: healing
healing: KEYS = 1000000
healing: ## measure what repairs cost, with KEYS (1000000) on three nodes
	$(GO) test ./bench/healing -count=1 -timeout=30m -run=TestFigures -v -args -healing.keys=$(KEYS)

.PHONY: compare
compare: ROUNDS = 5
compare: build ## measure Starling beside other stores and the limits, ROUNDS (5) rounds
	bin/starling bench compare --rounds=$(ROUNDS) --json=bin/compare.json --svg=bin/compare.svg \
		$(addprefix --cassandra=,$(wildcard bin/cassandra))

.PHONY: bench-clients
bench-clients: build ## measure the Python and TypeScript clients beside those of NATS and Redis; OPTIONS=--help lists more (needs pip and npm)
	rm -rf bin/clients
	bench/clients/install.sh . bin/clients --peers
	bin/starling bench clients bin/clients $(OPTIONS)

.PHONY: cassandra
cassandra: ## fetch the jars of Apache Cassandra into bin/cassandra, for the benchmarks; needs Maven
	rm -rf bin/cassandra
	mvn -B -q -f bench/peers/cassandra.pom.xml dependency:copy-dependencies -DincludeScope=runtime \
		-DoutputDirectory="$(CURDIR)/bin/cassandra/lib"

.PHONY: ycsb
ycsb: build ## run YCSB's workloads A, B, C, D and F on a local cluster; OPTIONS go to YCSB (needs Java 25 and Maven 3.10)
	bench/ycsb/run.sh $(OPTIONS)

.PHONY: guard
guard: BASE = HEAD
guard: ## compare processor time, rates and disk writes with those of the commit BASE (HEAD); OPTIONS=--help lists more, LARGE= adds large data
	bench/guard/guard.sh $(BASE) $(OPTIONS)

.PHONY: table
table: ## print the placement table of package ring
	@TRIALS=all $(GO) test -count=1 -run=TestTable -v ./ring

# With SEED=n alone that seed is run again. The commit goes into the report of
# a failure, for test binaries do not know theirs.
SIM = $(GO) test -c -o bin/sim.test ./chaos/sim && \
	STARLING_COMMIT=$$(git rev-parse --short HEAD 2>/dev/null) bin/sim.test -test.run='^TestSim$$'

.PHONY: sim
sim: ## run SEEDS (5000) simulated clusters, or the one of SEED
	@$(SIM) $(if $(SEED),-sim.seed=$(SEED),-sim.seeds=$(SEEDS))

.PHONY: sim-soak
sim-soak: ## simulate for DURATION (1h) of CPU time, with a line of progress every ten seconds
	@$(SIM) -sim.for=$(DURATION) -sim.from=$$(date +%s)000000

.PHONY: sim-trace
sim-trace: ## prove that one seed is one history, under the race detector too
	TRIALS=all STARLING_SIM_RACE=1 $(GO) test -count=1 ./chaos/sim -run='^TestOneSeedOneTrace'

.PHONY: sim-mutants
sim-mutants: ## plant bugs in the production code and see that the simulation catches them
	$(GO) run ./chaos/sim/mutants
