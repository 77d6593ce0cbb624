# Release artifacts and their tests. The root Makefile includes this file.

.PHONY: dist dist-test
