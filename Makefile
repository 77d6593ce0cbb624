# `make help` lists the main targets. docs/internals/testing.md describes all of them.

TARGET_DIR := $(or $(CARGO_TARGET_DIR),$(CURDIR)/target)
TOOLS := $(TARGET_DIR)/tools
export PATH := $(TOOLS)/bin:$(PATH)

# Suppress cargo's progress output in CI.
QUIET := $(if $(CI),--quiet)

include scripts/check.mk scripts/clients.mk

.DEFAULT_GOAL := test
.PHONY: help check lint test test-compat test-ci root nextest tools script-tests lints \
	documentation features licences advisories build doc-tests tests compat-tests all-tests \
	conformance-list simulations client-suites clients

# Runs targets and prints their durations. The targets after --beside use the CPU time that the
# others leave while they wait for servers.
STAGES := scripts/stages.sh
LINTS := licences features lints documentation $(SLOW_LINTS)

help: ## Lists the main targets
	@awk -F ':.* ## ' '/^[a-z-]+:.* ## / { printf "%-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

check: ## Checks formatting, layering, links, scripts and clients, without compiling
	@$(STAGES) --jobs $$(nproc) $(QUICK_CHECKS)

lint: ## Runs Clippy, rustdoc and the other linters that compile code
	@$(STAGES) $(LINTS)

test: nextest ## Runs the tests that need only Rust, a C compiler and make
	@$(STAGES) build
	@$(STAGES) tests doc-tests --beside simulations

test-compat: root tools ## Runs the tests that need root, other toolchains or third-party servers
	@$(STAGES) build client-builds
	@$(STAGES) compat-tests client-suites

test-ci: root ## Runs check, lint, test and test-compat, overlapped
	@$(STAGES) check
	@$(STAGES) build --beside tools java-build etcd-examples-build
	@$(STAGES) --jobs 2 client-builds doc-tests
	@$(STAGES) all-tests client-suites --beside $(LINTS) simulations

root:
	@[ "$$(id -u)" = 0 ] || { echo "The compatibility tests require root." >&2; exit 1; }

## Installs cargo-nextest into the target directory if it is missing.
nextest:
	@.ci/tools $(TOOLS) cargo-nextest

## Installs cargo-nextest, PostgreSQL, etcd, ZooKeeper, iproute2, libfaketime, OpenSSL and Chromium
## if they are missing.
tools: nextest
	@.ci/postgres
	@.ci/etcd $(TOOLS)
	@.ci/zookeeper
	@$(MAKE) --no-print-directory packages PACKAGES="ip:iproute2 faketime:faketime openssl:openssl chromium:chromium"

## Checks that the test runner scripts fail on a timeout, a non-zero exit status or missing tests.
script-tests:
	@scripts/tests/runners.sh
	@scripts/tests/stages.sh
	@scripts/tests/soak.sh
	@scripts/tests/qualify.sh

# The test targets with `test = false`, which --all-targets omits.
OPT_IN_TESTS := stress endurance backends engines mutations
# The first command checks the code without the features that dev-dependencies enable.
lints:
	@cargo clippy --workspace --locked $(QUIET) -- -D warnings
	@cargo clippy --workspace --all-targets --locked $(QUIET) -- -D warnings
	@cargo clippy --workspace $(OPT_IN_TESTS:%=--test %) --locked $(QUIET) -- -D warnings

documentation:
	@RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked $(QUIET) --document-private-items

## Checks that the libraries build without warnings with no feature, and with each feature alone,
## and that the binary has no feature that is meant for tests.
features:
	@used=$$(cargo tree --locked --package lockkeeper-cli --edges normal --format '{p} {f}') && \
		! echo "$$used" | grep -E 'test-util|mutations'
	@CARGO_TARGET_DIR=$(TARGET_DIR)/features \
		scripts/features.sh crates/tls/Cargo.toml crates/types/Cargo.toml crates/lockkeeper/Cargo.toml

## Checks dependency licences, bans and sources.
licences:
	@.ci/tools $(TOOLS) cargo-deny
	@cargo deny --locked check licenses bans sources
	@cargo deny --locked --manifest-path clients/python/Cargo.toml --log-level error check licenses bans sources

## Checks the dependencies for security advisories, which it downloads. CI runs it every night.
advisories:
	@.ci/tools $(TOOLS) cargo-deny
	@cargo deny --locked check advisories
	@cargo deny --locked --manifest-path clients/python/Cargo.toml check advisories

# Always select the whole workspace. Selecting one package can change the features of its
# dependencies, which forces a rebuild.
CARGO_TEST := cargo test --workspace --locked $(QUIET)

build:
	@$(CARGO_TEST) --no-run

doc-tests:
	@$(CARGO_TEST) --doc

# Shows a progress bar on a terminal, and otherwise one line per test. CI shows only the failures.
NEXTEST := cargo nextest run --workspace --locked \
	$(if $(CI),--cargo-quiet,$$([ -t 2 ] || echo --status-level pass))
# Also enables the conformance tests.
NEXTEST_WITH_CLIENTS := clients/conformance/env.sh $(NEXTEST)
CONFORMANCE := binary(nemesis) & test(/^conformance::/)

# Prints the filter for the tests of `test-compat`. `tests` runs exactly the other tests.
COMPAT_FILTER := cargo nextest list --workspace --locked --cargo-quiet --message-format oneline | \
	scripts/test-filter.sh .config/compat-tests.txt

## Runs all workspace tests except the simulations and the compatibility tests.
tests:
	@compat=$$($(COMPAT_FILTER)) && $(NEXTEST) -E "not ($$compat)"

## Runs the tests in .config/compat-tests.txt, and the conformance tests without random faults.
compat-tests: root conformance-list
	@compat=$$($(COMPAT_FILTER)) && $(NEXTEST_WITH_CLIENTS) -E "$$compat + ($(CONFORMANCE))"

## Runs `tests` and `compat-tests` together. Also fails if the list is outdated.
all-tests: root conformance-list
	@$(COMPAT_FILTER) > /dev/null
	@$(NEXTEST_WITH_CLIENTS)

conformance-list:
	@clients/conformance/env.sh cargo nextest list --workspace --locked --cargo-quiet -E '$(CONFORMANCE)' | \
		grep conformance:: > /dev/null || { echo "No conformance test was found." >&2; exit 1; }

## Runs the simulations and the quick mutation tests.
simulations:
	@$(NEXTEST) --features lockkeeper-sim/mutations --test-threads num-cpus \
		--ignore-default-filter -E 'binary_id(lockkeeper-sim::it)'

client-suites:
	@$(STAGES) --jobs 3 $(CLIENT_SUITES) script-tests

clients: ## Tests the clients in other languages, their guides and their examples
	@$(STAGES) build python-build java-build
	@$(STAGES) --jobs 3 $(filter-out zookeeper-short etcd-examples console kubernetes-schedules,$(CLIENT_SUITES))
	@clients/conformance/run.sh locks outages once

# --- Long-running tests ---------------------------------------------------------------------------

FUZZ_TARGETS := wire jute commands apply state frames messages image log grpc json authority sasl consul
LONG := soak proof chaos crash-loop payments job-model conformance python-git-install python-matrix http-clients http-suites stress endurance engines java-backends backend-faults backend-faults-build etcd-suites consul-suites monitoring kubernetes cron datacentres crowds actix spring fuzz zookeeper-suites zookeeper-kafka zookeeper-handover overload portable macos-check dist-test
.PHONY: all all-status packages $(LONG) $(FUZZ_TARGETS:%=fuzz-%)

## Runs every suite that has not passed with its current inputs, continuing after failures. Requires
## root and takes a night. scripts/qualify.sh lists the steps.
## Usage: make all [STEPS="chaos fuzz-wire"]
all: ## Qualifies a release, which takes a night
	@scripts/qualify.sh $(STEPS)

## Prints the result of each step of `make all` for its current inputs.
all-status:
	@scripts/qualify.sh --status $(STEPS)

## Runs new seeds in every simulator mode, short chaos, payment, load, backend and differential
## tests, and rolling upgrades from 0.5.0. scripts/soak.sh lists the variables.
## Usage: make soak [SOAK_STAGES="sim upgrades"] [SOAK_SIM_SEEDS=2000] [SOAK_FROM=…]
soak: tools packages ## Runs the randomized tests with new seeds, and rolling upgrades
	@scripts/soak.sh

## Checks that the simulator detects bugs injected into the node, front end and client. Run after
## changing the simulator or its checkers. Prints the first seed that detects each bug.
proof: ## Checks that the simulator detects injected bugs
	MUTATION_COUNTS=1 cargo test --profile hunt --package lockkeeper-sim --features mutations --lib --test mutations --test it -- --show-output

NEMESIS := $(CARGO_TEST) --test nemesis --

## Injects random faults into 3 real servers under load. Run after changing node, a front end or the
## client.
## Usage: make chaos MINUTES=30 [NEMESIS_SEED=…]
chaos: packages ## Injects faults into real servers for MINUTES
	NEMESIS_SECONDS=$$(( $(or $(MINUTES),30) * 60 )) $(NEMESIS) nemesis --exact

## Repeatedly kills random servers under load. Run after changing an on-disk format.
## Usage: make crash-loop KILLS=200
KILLS ?= 200
crash-loop: packages
	NEMESIS_KILLS=$(KILLS) $(NEMESIS) crash_loop --exact

## Delivers 1,000 payments 3 times each to workers that are killed, paused and partitioned, and
## checks that each payment is made once. Run after changing `once` or sessions.
## Usage: make payments [NEMESIS_SEED=…]
payments:
	PAYMENTS=1000 $(NEMESIS) payments_are_made_once --exact

## Compares every view of a scheduled job with a model, during random steps on a server, etcd and
## ZooKeeper. Run after changing the states, the repairs or the pauses of jobs.
## Usage: make job-model [SEEDS=20] [FROM=…] [LENGTH=80] [STORE=server|etcd|zookeeper]
job-model: tools
	JOB_MODEL_FROM=$(or $(FROM),$$(date +%s)) JOB_MODEL_SEEDS=$(or $(SEEDS),20) JOB_MODEL_STEPS=$(or $(LENGTH),80) \
		$(NEXTEST) --no-capture -E 'test(/^job_model::.*$(STORE)/)'

## Runs the whole conformance suite on all clients, including random faults and 1,000 payments.
## Run after changing a client.
## Usage: make conformance [NEMESIS_SEED=…] [NEMESIS_SECONDS=300]
conformance: tools packages ## Compares the clients under faults
	PAYMENTS=1000 clients/conformance/run.sh

# The following targets test LOCKKEEPER_BIN if it is set, and otherwise build one with PROFILE.
PROFILE := release
SERVER_BIN = $(abspath $(or $(LOCKKEEPER_BIN),$(TARGET_DIR)/$(PROFILE)/lockkeeper))
.PHONY: server-bin
server-bin:
	$(if $(LOCKKEEPER_BIN),,cargo build --profile $(PROFILE) --locked --package lockkeeper-cli)

## Sends large, parallel, cancelled, unread and expensive requests to 3 servers with limited memory,
## while other clients hold locks with 2 s leases. Requires an idle machine. Run after changing a
## front end or a limit.
## Usage: make stress [PROTOCOL=native|zookeeper|etcd_grpc|etcd_json|consul|http] [STRESS_SEED=…]
stress: nextest server-bin ## Overloads servers through each protocol
	LOCKKEEPER_BIN=$(SERVER_BIN) $(NEXTEST) --test stress --no-capture $(PROTOCOL)

## Sends traffic in all four protocols to 3 servers with TLS, kills the leader once a minute, and
## checks that memory, disk use and file descriptors level off. Run before a release.
## Usage: make endurance [MINUTES=60]
endurance: server-bin
	LOCKKEEPER_BIN=$(SERVER_BIN) ENDURANCE_MINUTES=$(or $(MINUTES),60) $(CARGO_TEST) --test endurance -- --nocapture

## Installs the Python client from a git URL of the last commit, and runs its quick start.
python-git-install: server-bin
	clients/python/git-install.sh $(SERVER_BIN)

## Runs the documented crontab line under Debian's cron on two hosts against 3 TLS servers, with a
## partition. Requires root. Run after changing schedules or the client configuration.
cron: server-bin
	compat/cron/run.sh $(SERVER_BIN) $(TARGET_DIR)/cron

## Runs a real kube-apiserver on 3 servers. Uses kube-apiserver from PATH, or installs it with
## micromamba. Run after changing the etcd API.
kubernetes: server-bin
	compat/kubernetes/run.sh $(SERVER_BIN)

ETCD_SUITES := $(patsubst compat/etcd/%/run.sh,etcd-suite-%,$(wildcard compat/etcd/*/run.sh))
.PHONY: $(ETCD_SUITES)

## Runs the suites in compat/etcd, which download Go modules. To run one suite, use its target, such
## as etcd-suite-go. Results are in docs/reference/etcd-api.md. Run after changing the etcd API.
etcd-suites: $(ETCD_SUITES) ## Runs the external etcd suites

$(ETCD_SUITES): etcd-suite-%: server-bin
	compat/etcd/$*/run.sh $(SERVER_BIN)

CONSUL_SUITES := $(patsubst compat/consul/%/run.sh,consul-suite-%,$(wildcard compat/consul/*/run.sh))
.PHONY: $(CONSUL_SUITES)

## Runs the suites in compat/consul, which download their clients. To run one suite, use its target,
## such as consul-suite-go. Results are in docs/reference/consul-api.md. Run after changing the
## Consul API.
consul-suites: $(CONSUL_SUITES) ## Runs the external Consul suites

$(CONSUL_SUITES): consul-suite-%: tools server-bin
	compat/consul/$*/run.sh $(SERVER_BIN)

## Tests the alert rules and the dashboard's queries with a real Prometheus. Run after changing a
## metric or a file in monitoring/.
monitoring: server-bin
	compat/monitoring/run.sh $(SERVER_BIN)

## Tests the etcd, ZooKeeper and Consul backends against real clusters, with TLS, accounts, faults,
## other lock clients and large queues. Also runs the payment test on the backends that support
## `once`. The first run builds the servers (10 minutes). Run after changing a backend.
ENGINES := $(TARGET_DIR)/engines
engines: tools ## Tests the backends against real clusters
	compat/engines/build.sh $(ENGINES)
	PATH=$(ENGINES)/bin:$$PATH $(CARGO_TEST) --test engines --test backends -- --test-threads=1 --show-output
	PATH=$(ENGINES)/bin:$$PATH PAYMENTS=1000 $(NEMESIS) payments_with_records

## Tests the Java client and its gateway on real ZooKeeper, etcd and Consul servers. Requires root or
## unprivileged user namespaces. Run after changing a backend or the gateway.
java-backends: tools server-bin
	compat/engines/build.sh $(ENGINES)
	PATH=$(ENGINES)/bin:$$PATH clients/java/backends.sh $(SERVER_BIN)

## Tests the command line and the Java client on the oldest and newest ZooKeeper and etcd, with late,
## duplicated and lost requests, and with loads at the limits. Run after changing a backend.
## Usage: make backend-faults [LOAD="-seed 7 -duration 5m -servers etcd-oldest -phases faults"]
backend-faults: server-bin backend-faults-build
	$(TARGET_DIR)/backend-faults/backend-faults -logs $(TARGET_DIR)/backend-faults $(LOAD) $(SERVER_BIN)

backend-faults-build:
	ENGINES=$(ENGINES) compat/backend-faults/build.sh

## Runs 3 servers in network namespaces with 30 to 80 ms of latency between them. Requires root. Run
## after changing elections or timeouts.
## Usage: make datacentres MINUTES=30
datacentres: packages
	NEMESIS_SECONDS=$$(( $(or $(MINUTES),30) * 60 )) $(NEMESIS) datacentres --exact

## Installs missing fault injection tools when run as root on Debian. Otherwise, lists them.
PACKAGES := ip:iproute2 nft:nftables strace:strace faketime:faketime
packages:
	@missing=""; for tool in $(PACKAGES); do \
		command -v $${tool%%:*} >/dev/null || missing="$$missing $${tool##*:}"; \
	done; \
	if [ -z "$$missing" ]; then exit 0; fi; \
	if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
		apt-get update -qq && apt-get install -y -qq --no-install-recommends $$missing >/dev/null; \
	else echo "missing:$$missing (Debian: apt-get install$$missing)"; exit 1; fi

# Both runs select both packages, so that they share one build.
CROWD_TESTS := cargo nextest run --release --package lockkeeper-cli --package lockkeeper-server \
	--test it --test-threads=1

## Runs the many-client tests at 10× and 100× scale. Requires a hard limit of 12,048 open files, and
## an idle machine, because the clients run at the lowest priority. Run after changing sessions or
## connections.
crowds: nextest
	LOCKKEEPER_CROWD=10 $(CROWD_TESTS) mass_reconnect::
	LOCKKEEPER_CROWD=100 $(CROWD_TESTS) mass_session_expiry

## Runs every combination of the Python client's generated tests, of which CI runs a sample, and
## its tests with MySQL and Redis. Run after changing its asyncio blocks or transaction modules.
python-matrix: tools build
	clients/python/matrix.sh $(CLIENT_SERVER)

## Runs all tests of the Go and TypeScript clients, of which CI runs the quick ones. Run after
## changing these clients or the HTTP API.
http-clients: server-bin
	clients/go/check.sh $(SERVER_BIN) --full
	clients/typescript/check.sh $(SERVER_BIN) --full

## Tests generated clients, the documented proxy settings and the CI recipes. Requires root. Run
## after changing the HTTP API or its guides.
http-suites: server-bin
	compat/http/generators.sh $(SERVER_BIN)
	compat/http/proxies.sh $(SERVER_BIN)
	compat/http/recipes.sh $(SERVER_BIN)

## Runs the binary and the Python client on Linux, with their code for macOS. Run after
## changing a platform module.
portable:
	compat/portable/run.sh

## Checks that the binary and the Rust and Python clients compile for macOS. Requires micromamba. Run
## after adding a system call or a dependency.
macos-check:
	compat/portable/cross-check.sh

## Tests the actix example, which is a separate workspace. Run after changing the client library.
actix:
	examples/actix/run.sh --target-dir $(TARGET_DIR)/actix

## Tests the Spring Boot starter with each supported Boot generation, PostgreSQL, process faults and
## skewed clocks, and beside ShedLock. Run after changing the starter.
## Usage: make spring [CASES="freeze shedlock"]
spring: tools build
	compat/spring/run.sh $(CLIENT_SERVER) $(CASES)

## Runs a coverage-guided fuzzer on each decoder, for 10 minutes each by default. Requires `cargo
## install cargo-fuzz` and a C++ compiler. Failing inputs are saved in fuzz/artifacts, and the
## corpus is kept in $(FUZZ_WORK) for the next run. Run after changing a decoder.
## Usage: make fuzz MINUTES=10 [FUZZ_TARGETS="wire log"]
FUZZ_WORK := $(TARGET_DIR)/fuzz-work
fuzz: $(FUZZ_TARGETS:%=fuzz-%) ## Fuzzes each decoder for MINUTES

# Coverage instrumentation works on stable Rust, but cargo-fuzz requires nightly, so set
# RUSTC_BOOTSTRAP. AddressSanitizer is disabled: it needs nightly, and our code is safe Rust.
FUZZ := RUSTC_BOOTSTRAP=1 CARGO_TARGET_DIR=$(TARGET_DIR)/fuzz cargo fuzz

$(FUZZ_TARGETS:%=fuzz-%): fuzz-%:
	cd fuzz && CARGO_TARGET_DIR=$(TARGET_DIR)/fuzz cargo run --quiet --locked --example seeds -- $(FUZZ_WORK)
	$(FUZZ) run -s none $* $(FUZZ_WORK)/$* fuzz/corpus/$* -- \
		-max_total_time=$$(( $(or $(MINUTES),10) * 60 )) -max_len=4096 -timeout=10 -rss_limit_mb=2048

ZOOKEEPER_SUITES := kazoo kazoo-3 client-rs curator zkcli words go node examples differential
.PHONY: $(ZOOKEEPER_SUITES:%=zookeeper-%)

## Runs the full test suites of the ZooKeeper clients against Lockkeeper, or against Apache
## ZooKeeper with SERVER=zookeeper. To run one suite, use its target, such as zookeeper-kazoo. The
## suites download their dependencies (PyPI, Maven Central, Go modules, npm, crates.io) and report
## failed downloads. Results are in docs/reference/zookeeper-protocol.md. Run after changing the
## ZooKeeper protocol.
zookeeper-suites: ## Runs the external ZooKeeper suites
	compat/zookeeper/all.sh $(ZOOKEEPER_SUITES)

$(ZOOKEEPER_SUITES:%=zookeeper-%): zookeeper-%:
	compat/zookeeper/all.sh $*

## Runs Kafka 3.9 in ZooKeeper mode against Lockkeeper: creates a topic, kills the controller and
## restarts a broker. Requires 1 GB of memory.
zookeeper-kafka:
	compat/zookeeper/all.sh kafka

## Checks that releasing a ZooKeeper lock notifies exactly one waiter, with 2 and with 20,000 waiters.
zookeeper-handover: server-bin
	LOCKKEEPER_BIN=$(SERVER_BIN) compat/zookeeper/probe/handover.sh

## Checks that mass session termination and a request flood raise the p99 latency of an unrelated
## lock by at most 5×. With SERVERS=1, the flood exceeds the server's capacity. Requires root to set
## scheduling priorities. Run after changing queues or sessions.
## Usage: make overload [SERVERS=1] [RUNS=2] [DATA=DIR] [LOAD=…]
overload: server-bin
	LOCKKEEPER_BIN=$(SERVER_BIN) SERVERS=$(or $(SERVERS),3) DATA=$(DATA) RUNS=$(or $(RUNS),2) $(if $(LOAD),LOAD="$(LOAD)") bench/overload.sh

# --- Benchmarks for the figures in the manual -----------------------------------------------------

BENCHMARKS := bench bench-services bench-faults job-status once-capacity zookeeper-load
.PHONY: $(BENCHMARKS)
# Measure the build that the packages contain.
$(BENCHMARKS): PROFILE := dist

## Measures every feature through every interface, beside its fastest replicated alternative, and
## updates docs/reference/performance.md unless a part is selected. Requires an idle machine.
## --backends measures our clients on other systems, --queues long queues over HTTP, and --sites
## (as root) one client at each of three sites.
## Usage: make bench [LOAD="--seed 7 --features sets jobs --columns rust go"] [DATA=DIR]
bench: server-bin ## Benchmarks Lockkeeper beside its peers
	bench/compare/run.sh $(SERVER_BIN) $(LOAD)

## Compares the servers with etcd, ZooKeeper, Consul and Redis, and updates the tables and the chart
## unless --rows is given. The row `failover` is the table of `bench-faults`.
## Usage: make bench-services [LOAD="--runs 6 --seconds 5 --rows pairs-64-64 failover"] [DATA=DIR]
bench-services: server-bin
	bench/compare/run.sh $(SERVER_BIN) --services $(LOAD)

## Measures only the fault table, and updates it unless --rows or --services omits a
## part. Builds etcd unless ETCD names a binary. Requires root or unprivileged user namespaces.
## Usage: make bench-faults [ETCD=PROGRAM] [LOAD="--rows disks-6 --jobs 1 --logs DIR"] [DATA=DIR]
bench-faults: server-bin
	$(if $(ETCD),,compat/engines/build.sh $(ENGINES) etcd)
	go build -C bench/etcd -o $(abspath $(TARGET_DIR))/bench/bin/etcd-load
	TMPDIR=$(or $(DATA),$(TARGET_DIR)) python3 -B bench/compare/availability.py --publish \
		--lockkeeper $(SERVER_BIN) --etcd $(or $(ETCD),$(ENGINES)/bin/etcd) \
		--etcd-client $(TARGET_DIR)/bench/bin/etcd-load $(LOAD)

## Measures the status views of 10,000 hourly jobs, before and after an outage of 10 days.
## Usage: make job-status [LOAD="--jobs 1000 --runs 20"]
job-status: server-bin
	@$(MAKE) --no-print-directory packages PACKAGES="faketime:faketime time:time"
	TMPDIR=$(or $(DATA),$(TARGET_DIR)) python3 -B bench/compare/job_status.py $(SERVER_BIN) $(LOAD)

## Measures memory, restart, catch-up, backup, snapshots and expiry with many run-once records.
## Usage: make once-capacity [LOAD="--records 10000000"] [DATA=DIR]
once-capacity: server-bin
	TMPDIR=$(or $(DATA),$(TARGET_DIR)) python3 -B bench/compare/once_capacity.py $(SERVER_BIN) $(LOAD)

## Benchmarks the ZooKeeper lock recipe on Apache ZooKeeper (after a 75 s warm-up) and Lockkeeper,
## each on 3 durable servers.
## Usage: make zookeeper-load SERVER=both LOAD="--workers 64,1024 --runs 3"
zookeeper-load: server-bin
	LOCKKEEPER_BIN=$(SERVER_BIN) SERVER=$(or $(SERVER),both) compat/zookeeper/probe/load.sh

# --- Packaging ------------------------------------------------------------------------------------

include packaging/dist.mk

## Builds the manual and the clients' API documentation into target/site, and checks the links.
## Requires Rust, Python, Maven, Go and Node.js.
.PHONY: site
site: ## Builds the manual as a searchable site
	@scripts/site/build.sh

## Builds target/pgo/lockkeeper with profile-guided optimization, which increases lock throughput by
## about 13%. Takes 25 minutes and requires the rustup component llvm-tools.
.PHONY: pgo
pgo:
	bench/pgo.sh
