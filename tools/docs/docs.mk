# Builds and tests the manual. The Makefile includes this file.

##@ Manual

MKDOCS := $(CURDIR)/$(BUILD)/mkdocs

$(MKDOCS)/.installed:
	$(REMOVE_ABSOLUTE) $(MKDOCS)
	micromamba create -y -q -p $(MKDOCS) -c conda-forge mkdocs-material=9.7.6 mkdocs=1.6
	@touch $@

docs docs-serve: export NO_MKDOCS_2_WARNING := true
docs docs-serve: export PYTHONDONTWRITEBYTECODE := 1

.PHONY: docs docs-serve docs-pictures e2e-docs
docs: build $(MKDOCS)/.installed $(TOOLS)/.tools ## build the manual as a site in .build/site; fails on a broken link or anchor; needs micromamba
	$(MKDOCS)/bin/mkdocs build

docs-serve: build $(MKDOCS)/.installed $(TOOLS)/.tools ## serve the manual at http://127.0.0.1:8000/ until Ctrl-C
	$(MKDOCS)/bin/mkdocs serve --no-strict

docs-pictures: build ## regenerate the portal and console screenshots in docs/img; needs chromium-headless-shell
	IAPMESH_BIN=$(CURDIR)/bin/iapmesh IAPMESH_PICTURES=$(CURDIR)/docs/img CI=true go test -count=1 -run '^TestManualScreenshots$$' ./e2e

e2e-docs: build docs ## test the site in a browser: search must work, and no request may go to another host
	IAPMESH_BIN=$(CURDIR)/bin/iapmesh IAPMESH_SITE=$(CURDIR)/$(BUILD)/site CI=true go test -vet=off -count=1 -v -run '^TestManualSite$$' $(ARGS) ./e2e
