# The suites that test LOCKKEEPER_BIN, or else the debug build, with clients in other languages.
#
# Each suite builds what it needs. After `client-builds`, the suites modify no shared file, so they
# can run concurrently with each other and with the conformance tests.

# Longest first.
CLIENT_SUITES := zookeeper-short java-client python-client spring-example console \
	go-client typescript-client etcd-examples java-quick-start released-clients kubernetes-schedules
CLIENT_BUILDS := python-build java-build etcd-examples-build zookeeper-build
.PHONY: client-builds $(CLIENT_BUILDS) $(CLIENT_SUITES)

CLIENT_SERVER = $(abspath $(or $(LOCKKEEPER_BIN),$(TARGET_DIR)/debug/lockkeeper))

# check.mk defines these flags.
etcd-examples-build etcd-examples zookeeper-build zookeeper-short kubernetes-schedules: \
	export GOFLAGS := $(GOFLAGS) $(QUICK_GOFLAGS)

# Downloads and compiles what the suites and the conformance tests need, except the server.
client-builds: $(CLIENT_BUILDS)
	@clients/conformance/env.sh true

python-build:
	@clients/python/build.sh

java-build:
	@clients/java/build.sh
	@clients/java/integrations.sh -DskipTests package
	@compat/spring/run.sh --build-only

# Fills Go's build cache.
etcd-examples-build:
	@go test -C examples/etcd -vet=all -c -o /dev/null .

zookeeper-build:
	@compat/zookeeper/build.sh

# Runs a short compatibility test for each ZooKeeper client.
zookeeper-short:
	@LOCKKEEPER_BIN=$(CLIENT_SERVER) compat/zookeeper/all.sh --short

java-client:
	@clients/java/check.sh $(CLIENT_SERVER)

python-client:
	@clients/python/check.sh $(CLIENT_SERVER)

go-client typescript-client: %-client:
	@clients/$*/check.sh $(CLIENT_SERVER)

spring-example:
	@compat/spring/run.sh $(CLIENT_SERVER) --short

# Tests the console in headless Chromium.
console:
	@compat/console/run.sh $(CLIENT_SERVER)

etcd-examples:
	@examples/etcd/run.sh $(CLIENT_SERVER)

java-quick-start:
	@clients/java/quickstart.sh $(CLIENT_SERVER)

# Compares the test vectors of Kubernetes schedules with robfig/cron.
kubernetes-schedules:
	@go test -C compat/cron/robfig -vet=all -count=1 .

# Runs the programs written for released clients on the current clients.
released-clients:
	@compat/released/clients.sh $(CLIENT_SERVER)
