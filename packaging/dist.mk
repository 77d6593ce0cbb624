# Release artifacts and their tests. The root Makefile includes this file. The targets require
# Debian or a derivative, and root. See docs/operations/installation.md.

DIST_WORK := $(TARGET_DIR)/packaging
DIST_STAGE := $(DIST_WORK)/stage
# Cargo's `dist` profile owns $(TARGET_DIR)/dist.
DIST_OUT := $(TARGET_DIR)/artifacts
DIST_BIN := $(abspath $(or $(LOCKKEEPER_BIN),$(DIST_WORK)/lockkeeper))

DIST_PARTS := $(addprefix dist-,tarball deb image licences crates helm wheels jars)
DIST_TESTS := $(addprefix dist-test-,tarball deb timer image crates helm wheels)
.PHONY: dist dist-test dist-bin dist-stage dist-out dist-test-checksums $(DIST_PARTS) $(DIST_TESTS)

## Builds all release artifacts and SHA256SUMS in target/artifacts. Packages LOCKKEEPER_BIN if it
## is set. To build one artifact, use its target, such as dist-deb.
dist: $(DIST_PARTS) ## Builds the packages
	cd $(DIST_OUT) && rm -f SHA256SUMS && sha256sum -- * > SHA256SUMS

dist-bin:
	$(if $(LOCKKEEPER_BIN),,packaging/binary.sh $(DIST_BIN))

dist-stage: dist-bin
	rm -rf $(DIST_STAGE)
	packaging/stage.sh $(DIST_BIN) $(DIST_STAGE)

# Artifacts of an earlier build must not end up in a release.
dist-out:
	rm -rf $(DIST_OUT)
	mkdir -p $(DIST_OUT)

dist-tarball: dist-stage dist-out
	packaging/tarball.sh $(DIST_STAGE) $(DIST_OUT)

dist-deb: dist-stage dist-out
	@$(MAKE) --no-print-directory packages PACKAGES="dh:debhelper dpkg-buildpackage:build-essential"
	packaging/deb/package.sh $(DIST_STAGE) $(DIST_OUT)

dist-image: dist-stage dist-out
	@$(MAKE) --no-print-directory packages PACKAGES="mmdebstrap:mmdebstrap buildah:buildah"
	packaging/image/package.sh $(DIST_STAGE) $(DIST_OUT)
	cp packaging/image/compose.yaml $(DIST_OUT)

dist-licences: dist-stage dist-out
	cp $(DIST_STAGE)/share/doc/lockkeeper/*LICENSE* $(DIST_OUT)

dist-wheels: dist-stage dist-out
	packaging/wheels/binary.sh $(DIST_STAGE) $(DIST_OUT)
	packaging/wheels/client.sh $(DIST_OUT)

dist-jars: dist-stage dist-out
	packaging/jars.sh $(DIST_STAGE) $(DIST_OUT)

dist-crates dist-helm: dist-%: dist-out
	packaging/$*/package.sh $(DIST_OUT)

## Builds and tests all release artifacts. To test one, use its target, such as dist-test-deb.
dist-test: dist-test-checksums $(DIST_TESTS)

dist-test-checksums: dist
	cd $(DIST_OUT) && sha256sum --check --strict SHA256SUMS

dist-test-tarball: dist-tarball
	packaging/tests/tarball.sh $(DIST_OUT)/lockkeeper-*-linux-*.tar.gz

dist-test-deb: dist-deb
	@$(MAKE) --no-print-directory packages \
		PACKAGES="mmdebstrap:mmdebstrap lintian:lintian systemd-nspawn:systemd-container"
	packaging/tests/deb.sh $(DIST_OUT)/lockkeeper_*.deb $(DIST_STAGE)

dist-test-timer: dist-bin
	@$(MAKE) --no-print-directory packages PACKAGES="ip:iproute2 systemctl:systemd"
	packaging/tests/timer.sh $(DIST_BIN)

dist-test-image: dist-image
	@$(MAKE) --no-print-directory packages PACKAGES="ip:iproute2 skopeo:skopeo umoci:umoci"
	packaging/tests/image.sh $(DIST_OUT)/lockkeeper-*.oci.tar

dist-test-wheels: dist-wheels
	packaging/tests/wheels.sh $(DIST_OUT)/*.whl

dist-test-crates:
	packaging/crates/test.sh

dist-test-helm: dist-bin
	packaging/helm/test.sh $(DIST_BIN)
