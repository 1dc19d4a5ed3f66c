# `make` alone lists the targets.
# Needs Python 3.11 or later, make and a shell; PYTHON chooses the Python.

VENV := .venv
BIN := $(VENV)/bin
SETUP := $(VENV)/fencepost-setup
DEMO := $(VENV)/fencepost-demo
PG15_BIN ?= /usr/lib/postgresql/15/bin
PYTEST := $(BIN)/python -m pytest
# Each file stays in one process, so that its large fixtures are built once.
BY_FILE := --dist loadfile --no-loadscope-reorder
CODE := fencepost worker dashboard migrations tests scripts benchmarks examples
# What `make test` runs; `make test-slow` runs the rest.
QUICK := (quick or not (slow or programs))
# Playwright keeps an event loop running, so its tests get their own processes.
BROWSER := tests/browser tests/acceptance/test_real_input.py
# These measure timing, so nothing runs beside them.
ALONE := tests/chaos/test_limits.py tests/chaos/test_ramp.py
CHROMIUM := @sh scripts/program.sh chromium chromium-browser google-chrome google-chrome-stable
PROGRAMS := $(CHROMIUM) && sh scripts/program.sh curl && sh scripts/program.sh pgbouncer \
    && sh scripts/program.sh postgresql-client psql \
    && sh scripts/program.sh tinyproxy-bin tinyproxy && sh scripts/program.sh systemd systemd-analyze
# Tests that need more of PostgreSQL than the packaged one has: TLS.
ENCRYPTED := tests/encrypted
# Tests whose hosts are network namespaces, which only root can make.
HOSTS := tests/hosts
# Tests of the image, in a Debian root, and of the Grafana queries, in Prometheus.
DEPLOY := tests/deploy
# Tests of the systemd units, in a virtual machine.
SYSTEMD := tests/systemd
# Tests that need Node, Go, Java, Ruby and PHP, and fetch their packages.
LANGUAGES := tests/languages
NOT_APART := $(addprefix --ignore=,$(LANGUAGES) $(BROWSER) $(ALONE) $(HOSTS) $(ENCRYPTED) $(DEPLOY) $(SYSTEMD))
AS_ROOT := $(if $(filter-out 0,$(shell id -u)),sudo -E env PYTHONDONTWRITEBYTECODE=1)
# These run again with the fallback transport.
ALSO_WITH_REQUESTS := tests/chaos/test_crashes.py tests/acceptance/test_split_brain.py tests/postgres/sending/test_worker.py
# The tests that depend most on the versions of Python and libraries.
ELSEWHERE := tests/unit tests/transport tests/postgres/sending/test_worker.py $(wildcard tests/postgres/*/test_publish*.py)
# The tests that depend on the version of PostgreSQL.
OF_THE_SERVER := tests/fleet/test_holds.py tests/fleet/test_membership.py tests/fleet/test_removal.py tests/postgres
# What of them is repeated on other versions.
REPEATED := -m 'versions or not slow'

.DEFAULT_GOAL := help
.PHONY: help setup demo check test test-all test-slow test-shuffled test-pg15 test-lowest test-newest test-servers test-languages test-deploy test-systemd conformance model mutants chaos browser soak soak-fleet screenshots pictures lint format docs site dist constraints bench

help:
	@sed -n 's/^\([a-z0-9-]*\):.*## \(.*\)/make \1\t\2/p' Makefile | expand -t 20

setup: $(SETUP) ## .venv with Fencepost, editable, and all its extras

INSTALLED_FROM := pyproject.toml constraints.txt fencepost/__init__.py scripts/setup.sh

$(SETUP): $(INSTALLED_FROM)
	@PYTHON='$(PYTHON)' sh scripts/setup.sh $(VENV) server,embedded,kms,dev
	@touch $@ $(DEMO)

$(DEMO): $(INSTALLED_FROM)
	@PYTHON='$(PYTHON)' sh scripts/setup.sh $(VENV) server,embedded
	@touch $@

demo: $(DEMO) ## run everything on an embedded PostgreSQL, with receivers and traffic
	@$(BIN)/fencepost demo

check: setup ## the quick checks: ruff, unit tests, leases and fencing
	$(BIN)/ruff check $(CODE)
	$(BIN)/ruff format --check $(CODE)
	$(PYTEST) -q -n auto --maxprocesses 4 tests/unit tests/postgres/leases/test_leases.py

test: setup ## the tests to run while working, with a real PostgreSQL, worker and Chromium; under five minutes
	$(CHROMIUM)
	$(PYTEST) -n auto --maxprocesses 4 $(BY_FILE) -m '$(QUICK)' $(NOT_APART)
	$(PYTEST) -m '$(QUICK)' $(BROWSER)

test-all: test test-slow test-pg15 test-lowest test-newest test-languages test-deploy ## all that CI runs; needs root, Debian and micromamba

# Slow tests mostly wait, so more run at once than there are cores.
test-slow: setup ## what `make test` leaves out: crashes, fleets, PgBouncer, every page in Chromium; needs root
	$(PROGRAMS)
	$(PYTEST) -n 4 $(BY_FILE) -m 'not $(QUICK)' $(NOT_APART)
	$(PYTEST) -n 2 $(BY_FILE) -m 'not $(QUICK)' $(BROWSER)
	$(PYTEST) $(ALONE)
	$(AS_ROOT) $(PYTEST) -p no:cacheprovider $(HOSTS)
	TEST_TRANSPORT=requests $(PYTEST) -n 4 $(ALSO_WITH_REQUESTS)

test-shuffled: setup ## each file by itself, its tests in random order; SEED=7 repeats a run
	$(PROGRAMS)
	find tests -name 'test_*.py' $(foreach each,$(LANGUAGES) $(ALONE) $(HOSTS) $(ENCRYPTED) $(DEPLOY) $(SYSTEMD),! -path '$(each)*') | sort | \
	    xargs -n 1 -P 3 $(PYTEST) -q --random-order --random-order-seed $(or $(SEED),$$$$)

test-pg15: setup ## the tests on PostgreSQL again, on the oldest version that is supported, and over TLS
	TEST_PG_BIN='$(PG15_BIN)' $(PYTEST) -n 2 $(BY_FILE) $(REPEATED) $(ENCRYPTED) $(OF_THE_SERVER)

test-lowest: $(VENV)/lowest/bin/pytest ## a part of the tests with the lowest versions that pyproject.toml allows
	$(VENV)/lowest/bin/python -m pytest -n auto --maxprocesses 4 $(REPEATED) $(ELSEWHERE) tests/cli/test_up.py tests/dashboard/test_pages.py tests/api/test_short_path.py

$(VENV)/lowest/bin/pytest: pyproject.toml scripts/lowest.py | $(SETUP)
	@$(BIN)/python scripts/lowest.py >$(VENV)/lowest.txt
	@PYTHON=$(BIN)/python sh scripts/setup.sh $(VENV)/lowest server,embedded,kms,test $(VENV)/lowest.txt

test-newest: $(VENV)/newest/bin/pytest ## the unit, transport and publishing tests on the newest Python; needs micromamba
	$(VENV)/newest/bin/python -m pytest -n auto --maxprocesses 4 $(ELSEWHERE)

$(VENV)/newest/bin/pytest: pyproject.toml constraints.txt
	@micromamba create -y -q -p $(VENV)/python -c conda-forge python
	@PYTHON=$(VENV)/python/bin/python sh scripts/setup.sh $(VENV)/newest server,embedded,kms,test

test-servers: setup ## the tests on PostgreSQL on versions 16 and 17, with a newer PgBouncer; needs micromamba and Debian
	@sh scripts/servers.sh $(VENV)/servers
	for version in 16 17; do \
	    PATH="$(abspath $(VENV))/servers/bin:$$PATH" TEST_PG_BIN='$(abspath $(VENV))/servers/postgresql-'$$version/bin \
	        $(PYTEST) -n auto --maxprocesses 4 $(BY_FILE) tests/postgres || exit 1; \
	done

test-languages: setup ## generated clients, the producers' examples and the senders' libraries; needs Debian
	@sh scripts/languages.sh $(VENV)
	$(PYTEST) $(LANGUAGES)

test-deploy: setup $(VENV)/tools/bin/prometheus ## the image, Compose, Kubernetes and Grafana files, without an engine; needs micromamba and Debian
	@sh scripts/program.sh mmdebstrap
	$(AS_ROOT) env PATH="$(abspath $(VENV))/tools/bin:$$PATH:/usr/sbin" $(PYTEST) -p no:cacheprovider -n 2 $(BY_FILE) $(DEPLOY)

$(VENV)/tools/bin/prometheus: | $(SETUP)
	@micromamba create -y -q -p $(VENV)/tools -c conda-forge docker-compose kustomize prometheus

test-systemd: setup ## the manual's installation, on a Debian in QEMU; needs root and Debian on x86-64
	@sh scripts/program.sh mmdebstrap
	@sh scripts/program.sh e2fsprogs mkfs.ext4
	@sh scripts/program.sh qemu-system-x86 qemu-system-x86_64
	$(AS_ROOT) env PATH="$$PATH:/usr/sbin" $(PYTEST) -p no:cacheprovider -v $(SYSTEMD)

conformance: setup ## fuzz the HTTP API against its OpenAPI document
	TEST_EXAMPLES=200 $(PYTEST) -s tests/api/test_conformance.py

model: setup ## random sequences of workers, operators and faults; STORIES=300
	TEST_MODEL='$(or $(STORIES),300)' $(PYTEST) -s tests/postgres/sending/test_model.py

mutants: setup ## check that the tests catch injected bugs; SAMPLE=5 for a few
	PYTHONPATH=tests nice $(BIN)/python -m mutants $(if $(SAMPLE),--sample $(SAMPLE))

chaos: setup ## inject every fault of the catalogue and report the results; SEED=7 repeats a run
	$(CHROMIUM)
	AS_ROOT='$(AS_ROOT)' $(BIN)/python tests/trial_runs.py $(if $(SEED),--seed $(SEED))

browser: setup ## the dashboard in Chromium, with axe-core on every page
	$(CHROMIUM)
	@sh scripts/program.sh curl
	$(PYTEST) -n 2 $(BY_FILE) $(BROWSER)

soak: setup ## a million deliveries under random faults, in under an hour; DELIVERIES=20000 for fewer
	$(BIN)/python tests/soak.py $(if $(DELIVERIES),--deliveries $(DELIVERIES)) $(if $(SEED),--seed $(SEED))

soak-fleet: setup ## the same for 1,000 tenants on three nodes, which crash while tenants move
	$(BIN)/python tests/soak_fleet.py $(if $(DELIVERIES),--deliveries $(DELIVERIES)) $(if $(SEED),--seed $(SEED))

screenshots: setup ## every page in both themes, 1280 and 320 pixels wide, into screenshots/
	$(CHROMIUM)
	$(PYTEST) tests/browser/gallery.py

pictures: setup ## the manual's pictures, from a fresh demo
	$(CHROMIUM)
	$(BIN)/python scripts/pictures.py

lint: setup ## ruff, mypy, import contracts, spelling, templates
	$(BIN)/ruff check $(CODE)
	$(BIN)/ruff format --check $(CODE)
	$(BIN)/mypy
	$(BIN)/lint-imports --no-cache
	$(BIN)/codespell $(CODE) templates static Makefile .ci *.md docs
	$(BIN)/djlint --quiet --lint templates

format: setup ## fix and format with ruff
	$(BIN)/ruff check --fix $(CODE)
	$(BIN)/ruff format $(CODE)

docs: setup ## regenerate the reference, and migrations/schema
	$(BIN)/python scripts/generated.py

site: setup ## the manual as a site with search, in site/
	$(BIN)/python scripts/site_pages.py
	$(BIN)/zensical build --clean --strict
	@echo "Open site/index.html in a browser."

dist: setup ## the wheel and the sdist, checked, in dist/
	rm -rf dist
	$(BIN)/python -m hatchling build
	$(BIN)/twine check --strict dist/*

bench: setup ## measure throughput and latency on this machine
	$(BIN)/fencepost bench

constraints: ## pin the newest versions of everything
	@PYTHON='$(PYTHON)' sh scripts/constraints.sh constraints.txt
