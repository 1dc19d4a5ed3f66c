# `make` alone lists the targets of everyday work, and `make help-all` the rest.
# Needs Python, make 3.81 or later and a shell; PYTHON chooses the Python.
# Each check is a target of its own, such as lint.mypy, so that `make --keep-going` runs them all.

VENV := .venv
BIN := $(VENV)/bin
SETUP := $(VENV)/fencepost-setup
DEMO := $(VENV)/fencepost-demo
BUILDER := $(VENV)/fencepost-builder
TOOLS := $(VENV)/tools/bin
NODE_PACKAGES := $(VENV)/node/installed
ATHERIS_VERSION := 3.1.0
ATHERIS := $(VENV)/atheris-$(ATHERIS_VERSION)
PG15_BIN ?= /usr/lib/postgresql/15/bin
PYTEST := $(BIN)/python -m pytest
RUN := PYTHONPATH=tests $(BIN)/python -m
# Each file stays in one process, so that its large fixtures are built once.
BY_FILE := --dist loadfile --no-loadscope-reorder
PRETTIER := PATH="$$PATH:$(BIN)" $(BIN)/../node/node_modules/.bin/prettier --print-width 100
STATIC := static/*.css static/*.js
CODE := fencepost worker dashboard migrations tests scripts benchmarks examples
# What `make test` runs; `make test-slow` runs the rest.
QUICK := (quick or not (slow or programs or linux))
# Playwright keeps an event loop running, so its tests get their own processes.
BROWSER := tests/system/browser tests/system/acceptance/test_real_input.py
# These measure timing, so nothing runs beside them.
ALONE := tests/system/chaos/test_limits.py tests/system/chaos/test_ramp.py tests/cli/test_bench_receiver.py
# Tests that need more of PostgreSQL than the packaged one has: TLS.
ENCRYPTED := tests/system/database_tls
# Tests that need root: network namespaces, a full disk and Postfix.
HOSTS := tests/system/hosts
# Tests of the image, in a Debian root, and of the Grafana queries, in Prometheus.
DEPLOY := tests/system/deploy
# Tests of the systemd units, in a virtual machine.
SYSTEMD := tests/system/systemd
# Tests that need Node, Go, Java, Ruby and PHP, and fetch their packages.
LANGUAGES := tests/system/languages
# Tests against nginx, Apache, HAProxy and other real servers.
WIRE := tests/system/wire
# Tests in Firefox and WebKit.
OTHER_BROWSERS := tests/system/other_browsers
# Tests of the README's two commands, in a bare Debian 12.
BARE := tests/system/bare
APART := $(LANGUAGES) $(ALONE) $(HOSTS) $(ENCRYPTED) $(DEPLOY) $(SYSTEMD) $(WIRE) $(OTHER_BROWSERS) $(BARE)
NOT_APART := $(addprefix --ignore=,$(APART) $(BROWSER))
# The slow tests of ways to install and to measure. Most migrate a new database, and CI has no time for them.
LONG := tests/system/guest tests/system/chaos/test_soak.py tests/migrations/test_split.py tests/bench \
    $(addprefix tests/cli/test_,bench.py bench_lifetime.py setup.py systemd.py) \
    $(addprefix tests/manual/test_,installations.py packaging.py platforms.py production.py relay.py scale_out.py switching.py)
AS_ROOT := $(if $(filter-out 0,$(shell id -u)),sudo -E env PYTHONDONTWRITEBYTECODE=1)
# These run again with the fallback transport.
ALSO_WITH_REQUESTS := tests/system/chaos/test_crashes.py tests/system/acceptance/test_split_brain.py tests/worker/test_worker.py
# The tests of all that is below the dashboard and the commands.
CORE := $(addprefix tests/,access bench catalogue deliveries encryption expressions health history local migrations \
    publishing receiver relay settings stats store subscriptions worker)
# Those of the commands and the dashboard, except two that need the extra `dev`.
INTERFACES := tests/cli tests/dashboard --ignore=tests/dashboard/api/test_openapi.py --ignore=tests/dashboard/test_grafana.py
# The tests that depend on the version of PostgreSQL.
SERVER_TESTS := $(CORE) --ignore=tests/worker/transport
# Which tests are repeated on other versions.
REPEATED := -m '(versions or not slow) and not release'

# The stages of CI and of a release. Targets in the same quotes run two at a time.
# Those that mostly wait for downloads or leases run beside the slow tests; those that measure time run alone.
BESIDE_SLOW := test-encrypted test-slow.requests test-newest-quick
CI_STAGES := 'lint workflows fuzz pins' 'test test-slow.hosts' 'test-slow.main $(BESIDE_SLOW)' \
    test-slow.browser test-slow.alone test-wire
RELEASE_STAGES := dist test-long test-browsers test-deploy test-languages test-installs test-bare test-guest test-without-roles test-benchmarks test-growth test-pg15 test-lowest test-newest fuzz-long chaos mutants

# The Node that comes with Playwright needs libatomic on Linux.
PLAYWRIGHT := chromium libatomic1
# What targets need of the machine. Each names needs.X first, so that it is checked before any long step.
NEEDS.test := $(PLAYWRIGHT) loopback
NEEDS.browser := $(PLAYWRIGHT) curl
NEEDS.slow := $(PLAYWRIGHT) curl default-jdk-headless git iproute2 micromamba pgbouncer php-cli postfix postgresql-client ruby systemd tini tinyproxy-bin
NEEDS.wire := apache2-bin curl haproxy nginx-light nodejs
NEEDS.browsers := firefox-esr webkit2gtk-driver xvfb
NEEDS.pg15 := $(if $(wildcard $(PG15_BIN)/postgres),,postgresql-15)
NEEDS.languages := default-jdk-headless libpostgresql-jdbc-java maven php-cli php-pgsql ruby-activerecord ruby-pg ruby-railties
NEEDS.conda := micromamba
NEEDS.deploy := iproute2 micromamba mmdebstrap
NEEDS.installs := curl git
NEEDS.bare := git micromamba mmdebstrap
NEEDS.systemd := e2fsprogs micromamba mmdebstrap qemu-system-x86
NEEDS.all := $(sort chromium-headless-shell mmdebstrap $(filter-out micromamba,$(NEEDS.slow)) $(NEEDS.wire) $(NEEDS.browsers) $(NEEDS.pg15) $(NEEDS.languages))

# Larger heaps on huge pages halve the page faults of Python and PostgreSQL.
test test-slow test-all: export GLIBC_TUNABLES := glibc.malloc.hugetlb=1:glibc.malloc.top_pad=16777216:glibc.malloc.mmap_threshold=33554432

.DEFAULT_GOAL := help
.PHONY: $(shell sed -n 's/^\([a-z][a-z0-9.-]*\):.*/\1/p' Makefile)

EVERYDAY := setup demo check test format lint docs site screenshots help-all
LIST_TARGETS = @awk -F ':.*\#\# ' -v everyday=' $(EVERYDAY) ' \
    '/^[a-z0-9-]+:.*\#\# / && (index(everyday, " " $$1 " ") > 0) == $(1) { printf "make %-18s %s\n", $$1, $$2 }' Makefile

help:
	$(call LIST_TARGETS,1)

needs.%:
	@sh scripts/needs.sh $(if $(wildcard $(BIN)/pip),,python) $(NEEDS.$*)

setup: $(SETUP) ## .venv with Fencepost, editable, and all its extras

INSTALLED_FROM := pyproject.toml constraints.txt fencepost/__init__.py scripts/setup.sh

$(SETUP): $(INSTALLED_FROM)
	@PYTHON='$(PYTHON)' sh scripts/setup.sh $(VENV) server,embedded,kms,dev
	@touch $@ $(DEMO) $(BUILDER)

$(DEMO): $(INSTALLED_FROM)
	@PYTHON='$(PYTHON)' sh scripts/setup.sh $(VENV) server,embedded
	@touch $@

$(BUILDER): constraints.txt scripts/setup.sh
	@PYTHON='$(PYTHON)' sh scripts/setup.sh $(VENV)
	@touch $@

demo: $(DEMO) ## run everything on an embedded PostgreSQL, with receivers and traffic
	@$(BIN)/fencepost demo

check: lint.ruff lint.format ## the quick checks: ruff, unit tests, fencing, and that options and filters are complete
	$(PYTEST) -q -n auto --maxprocesses 4 -m 'unit and $(QUICK)' $(CORE) --ignore=tests/worker/transport
	$(PYTEST) -q tests/worker/sending/leases/test_leases.py
	$(PYTEST) -q -n 2 -m complete $$(grep -rl --include='test_*.py' mark.complete tests)

test: test.main test.browser ## the tests to run while working, with a real PostgreSQL, worker and Chromium; three to eight minutes on two cores
# One process more than there are cores, because tests also wait for timeouts and polls.
test.main: needs.test setup
	$(PYTEST) -n $$(($$(getconf _NPROCESSORS_ONLN) + 1)) --maxprocesses 4 $(BY_FILE) -m '$(QUICK)' $(NOT_APART)
test.browser: needs.test setup
	$(PYTEST) -m '$(QUICK)' $(BROWSER)

test-all: ## all that CI runs, with a list of the failures at the end; needs root, Debian and micromamba
	@bash scripts/stages.sh $(CI_STAGES)

release-check: ## what a release needs besides CI: other versions, other ways to install, chaos and mutants
	@bash scripts/stages.sh $(RELEASE_STAGES)

install-all: needs.all setup $(TOOLS)/actionlint $(NODE_PACKAGES) $(ATHERIS) $(VENV)/newest/bin/pytest toolchains ## install what CI needs, ahead of time
	@sh scripts/browsers.sh $(VENV)

test-slow: test-slow.main test-slow.browser test-slow.alone test-slow.hosts test-slow.requests ## what `make test` leaves out: crashes, PgBouncer, every page in Chromium; needs root and micromamba
# Some slow tests wait for leases and timeouts, so more run at once than there are cores.
test-slow.main: needs.slow setup $(NODE_PACKAGES) toolchains
	$(PYTEST) -n 4 $(BY_FILE) --durations 25 -m 'not $(QUICK) and not release' $(NOT_APART) $(addprefix --ignore=,$(LONG))
test-slow.browser: needs.slow setup
	$(PYTEST) -n 2 $(BY_FILE) -m 'not $(QUICK)' $(BROWSER)
test-slow.alone: needs.slow setup
	$(PYTEST) $(ALONE)
test-slow.hosts: needs.slow setup
	$(AS_ROOT) $(PYTEST) -p no:cacheprovider $(HOSTS)
test-slow.requests: needs.slow setup
	TEST_TRANSPORT=requests $(PYTEST) -n 4 $(ALSO_WITH_REQUESTS)

test-long: needs.slow setup ## the slow tests of installing, of sharing a database and of the benchmarks
	$(PYTEST) -n 4 $(BY_FILE) -m 'not $(QUICK) and not release' $(LONG)

$(NODE_PACKAGES): examples/receivers/package.json scripts/node.sh | setup
	@sh scripts/node.sh $(VENV)/node
	@touch $@

test-wire: needs.wire setup ## both transports and curl against nginx, Apache, HAProxy, Node, gunicorn and uvicorn
	$(PYTEST) -n 2 --dist worksteal $(WIRE)

test-browsers: needs.browsers setup ## the main jobs of dashboard and portal in Firefox and WebKit; needs Debian
	@sh scripts/browsers.sh $(VENV)
	$(PYTEST) $(OTHER_BROWSERS)

fuzz: $(ATHERIS) ## fuzz the HTTP response parser; FUZZ_SECONDS=15; needs Linux on x86-64
	PYTHONPATH=tests $(BIN)/python tests/worker/transport/fuzz_responses.py --seconds $(or $(FUZZ_SECONDS),15)

fuzz-long: ## the same for five minutes
	@$(MAKE) fuzz FUZZ_SECONDS=300

# In no extra, because it has wheels for few systems, and none for Python 3.15.
$(ATHERIS): | setup
	$(BIN)/python -m pip install --quiet --only-binary :all: atheris==$(ATHERIS_VERSION)
	@touch $@

test-shuffled: needs.slow setup ## each file by itself, its tests in random order; SEED=7 repeats a run
	find tests -name 'test_*.py' $(foreach each,$(APART),! -path '$(each)*') | sort | \
	    xargs -n 1 -P 3 $(PYTEST) -q --random-order --random-order-seed $(or $(SEED),$$$$)

test-encrypted: needs.pg15 setup ## connections to PostgreSQL over TLS
	TEST_PG_BIN='$(PG15_BIN)' $(PYTEST) $(ENCRYPTED)

test-installs: needs.installs setup ## the tutorial and the README, installed with `embedded` alone, from the sdist, from git, and by uv and Poetry
	$(PYTEST) -m release tests/manual

test-growth: setup ## sixty simulated days, in which no table or index may outgrow what it keeps
	$(PYTEST) -m release tests/history/test_growth.py

test-bare: needs.bare setup ## `make demo` and `make test` of the last commit, as a plain user of a bare Debian 12; needs root and micromamba
	$(AS_ROOT) env PATH="$$PATH:/usr/sbin" $(PYTEST) -p no:cacheprovider -v $(BARE)

test-guest: needs.pg15 setup ## dumps, restores, replication and pg_upgrade beside a busy application; CI runs a part
	TEST_PG15_BIN='$(PG15_BIN)' $(PYTEST) -n 2 tests/system/guest

test-without-roles: setup ## the tests of tenants' confinement again, with a login that cannot create roles
	TEST_WITHOUT_ROLES=1 $(PYTEST) -n 2 $(BY_FILE) -k 'not previous_release' tests/dashboard/access tests/dashboard/portal \
	    tests/dashboard/api/test_tenant_features.py tests/dashboard/api/test_listen.py tests/worker/sending/test_tenant_endpoints.py

test-benchmarks: setup ## that the long benchmarks still run and report their figures
	$(PYTEST) -n 2 -m release tests/bench tests/cli/test_bench.py

test-pg15: needs.pg15 needs.slow setup ## the tests on PostgreSQL again, on the oldest version that is supported
	TEST_PG_BIN='$(PG15_BIN)' $(PYTEST) -n 2 $(BY_FILE) $(REPEATED) $(SERVER_TESTS)

# SQLAlchemy before 2.0.51 cannot roll back a session whose PREPARE fails, with or without Fencepost.
test-lowest: needs.conda $(VENV)/lowest/bin/pytest ## a part of the tests with the oldest Python and libraries that pyproject.toml allows; needs micromamba
	$(VENV)/lowest/bin/python -m pytest -n auto --maxprocesses 4 $(BY_FILE) $(REPEATED) $(CORE) $(INTERFACES) \
	    --deselect tests/publishing/test_two_phase.py::test_failed_prepare_rolls_back_the_event

$(VENV)/lowest/bin/pytest: pyproject.toml scripts/lowest.py | $(SETUP)
	@$(BIN)/python scripts/lowest.py >$(VENV)/lowest.txt
	@micromamba create -y -q -p $(VENV)/oldest -c conda-forge python=3.14
	@PYTHON=$(VENV)/oldest/bin/python sh scripts/setup.sh $(VENV)/lowest server,embedded,kms,test $(VENV)/lowest.txt
	@touch $@

test-newest: needs.conda $(VENV)/newest/bin/pytest ## a part of the tests on the newest Python; needs micromamba
	$(VENV)/newest/bin/python -m pytest -n auto --maxprocesses 4 $(BY_FILE) $(REPEATED) $(CORE) $(INTERFACES)

# It runs beside the slow tests, so it leaves out those of the transports, which measure time.
test-newest-quick: needs.conda $(VENV)/newest/bin/pytest ## the unit tests and those of publishing on the newest Python, which CI runs; needs micromamba
	$(VENV)/newest/bin/python -m pytest -n 2 $(BY_FILE) -m 'unit and $(QUICK)' $(CORE) --ignore=tests/publishing --ignore=tests/worker/transport
	$(VENV)/newest/bin/python -m pytest -n 2 $(BY_FILE) -m '$(QUICK)' tests/publishing

$(VENV)/newest/bin/pytest: pyproject.toml constraints.txt | setup
	@micromamba create -y -q -p $(VENV)/python -c conda-forge python=3.15
	@PYTHON=$(VENV)/python/bin/python sh scripts/setup.sh $(VENV)/newest server,embedded,kms,test
	@touch $@

test-servers: needs.conda setup ## the tests on PostgreSQL on versions 16 and 17, with a newer PgBouncer; needs micromamba and Debian
	@sh scripts/servers.sh $(VENV)/servers
	for version in 16 17; do \
	    PATH="$(abspath $(VENV))/servers/bin:$$PATH" TEST_PG_BIN='$(abspath $(VENV))/servers/postgresql-'$$version/bin \
	        $(PYTEST) -n auto --maxprocesses 4 $(BY_FILE) -m 'not release' $(SERVER_TESTS) || exit 1; \
	done

test-languages: needs.languages toolchains ## generated clients, the producers' examples and the senders' libraries; needs Debian
	$(PYTEST) $(LANGUAGES)

toolchains: setup
	@sh scripts/languages.sh $(VENV)

test-deploy: needs.deploy setup $(TOOLS)/actionlint ## the image, Compose, Kubernetes and Grafana files, without an engine; needs micromamba and Debian
	$(AS_ROOT) env PATH="$(abspath $(VENV))/tools/bin:$$PATH:/usr/sbin" $(PYTEST) -p no:cacheprovider -n 2 $(BY_FILE) $(DEPLOY)

$(TOOLS)/actionlint: | setup
	@micromamba create -y -q -p $(abspath $(VENV))/tools -c conda-forge actionlint docker-compose kustomize prometheus shellcheck

test-systemd: needs.systemd setup ## the manual's installation, on a Debian in QEMU; needs root, micromamba and Debian on x86-64
	$(AS_ROOT) env PATH="$$PATH:/usr/sbin" $(PYTEST) -p no:cacheprovider -v $(SYSTEMD)

conformance: setup ## fuzz the HTTP API against its OpenAPI document
	TEST_EXAMPLES=200 $(PYTEST) -s tests/dashboard/api/test_conformance.py

model: model.steps model.people model.small model.months model.outages model.sources ## random sequences of workers, people and faults; STORIES=300, HISTORIES=100, OUTAGES=100, SOURCES=100, SEED=7
model.steps: setup
	TEST_MODEL='$(or $(STORIES),300)' $(PYTEST) -s tests/system/simulation/test_model.py
model.people: setup
	TEST_HISTORIES='$(or $(HISTORIES),100)' TEST_SEED=$(or $(SEED),$$$$000) $(PYTEST) -s tests/system/simulation/test_histories.py
model.small: setup
	TEST_HISTORIES='$(or $(HISTORIES),100)' TEST_SEED=$(or $(SEED),$$$$000) $(PYTEST) --show-capture=no tests/system/simulation/test_small_installations.py
model.months: setup
	TEST_HISTORIES='$(or $(HISTORIES),10)' TEST_SEED=$(or $(SEED),$$$$000) $(PYTEST) --show-capture=no tests/system/simulation/test_two_months.py
model.outages: setup
	TEST_OUTAGES='$(or $(OUTAGES),100)' TEST_SEED=$(or $(SEED),$$$$000) $(PYTEST) tests/worker/outages/test_seeded_outages.py
model.sources: setup
	TEST_SOURCES='$(or $(SOURCES),100)' TEST_SEED=$(or $(SEED),$$$$000) $(PYTEST) tests/relay/test_seeded_sources.py

mutants: setup ## check that the tests catch injected bugs; SAMPLE=5 for a few
	$(RUN) mutants $(if $(SAMPLE),--sample $(SAMPLE))

chaos: needs.slow setup ## inject every fault of the catalogue and report the results; SEED=7 repeats a run
	AS_ROOT='$(AS_ROOT)' $(RUN) system.chaos.report $(if $(SEED),--seed $(SEED))

browser: needs.browser setup ## the dashboard in Chromium, with axe-core on every page
	$(PYTEST) -n 2 $(BY_FILE) $(BROWSER)

walks: needs.browser setup ## use the pages at random, on two installations; WALKS=200, SEED=7
	TEST_WALKS='$(or $(WALKS),200)' TEST_SEED=$(or $(SEED),$$$$000) $(PYTEST) -n 2 -k step_of_a_walk tests/system/browser/test_judged_pages.py

soak: setup ## a million deliveries under random faults; DELIVERIES=20000 for fewer
	$(RUN) system.soak.single $(if $(DELIVERIES),--deliveries $(DELIVERIES)) $(if $(SEED),--seed $(SEED))

soak-relay: setup ## the same from two applications' outbox tables
	$(RUN) system.soak.relay $(if $(DELIVERIES),--deliveries $(DELIVERIES)) $(if $(SEED),--seed $(SEED))

screenshots: needs.browser setup ## every page in both themes, 1280 and 320 pixels wide, into screenshots/
	$(PYTEST) tests/system/browser/gallery.py

pictures: needs.browser setup ## the manual's pictures, from a fresh demo
	$(BIN)/python scripts/pictures.py

lint: lint.ruff lint.format lint.mypy lint.imports lint.spelling lint.templates lint.static ## ruff, mypy, import contracts, spelling, templates, CSS and JavaScript
lint.ruff: setup
	$(BIN)/ruff check $(CODE)
lint.format: setup
	$(BIN)/ruff format --check $(CODE)
lint.mypy: setup
	$(BIN)/mypy
lint.imports: setup
	$(BIN)/lint-imports --no-cache
lint.spelling: setup
	$(BIN)/codespell $(CODE) templates static Makefile .ci .github/workflows *.md docs
lint.templates: setup
	$(BIN)/djlint --quiet --lint --check templates
lint.static: $(NODE_PACKAGES)
	$(PRETTIER) --check $(STATIC)

workflows: workflows.actionlint workflows.shellcheck ## check the GitHub workflows and the shell scripts; needs micromamba
workflows.actionlint: needs.conda $(TOOLS)/actionlint
	$(TOOLS)/actionlint -shellcheck $(TOOLS)/shellcheck .github/workflows/*.yml
workflows.shellcheck: needs.conda $(TOOLS)/actionlint
	$(TOOLS)/shellcheck .ci/run scripts/*.sh

format: setup $(NODE_PACKAGES) ## format Python, templates, CSS and JavaScript
	$(BIN)/djlint --quiet --reformat --warn templates
	$(PRETTIER) --write --log-level warn $(STATIC)
	$(BIN)/ruff check --fix-only $(CODE)
	$(BIN)/ruff format $(CODE)

docs: setup ## regenerate the reference, and migrations/schema
	$(BIN)/python scripts/generated.py

schema: setup ## regenerate only migrations/schema, from which new databases start
	$(BIN)/python scripts/schema_files.py

site: setup ## the manual as a site with search, in site/
	$(BIN)/python scripts/site_pages.py
	$(BIN)/zensical build --clean --strict
	@echo "Open site/index.html in a browser."

dist: $(BUILDER) ## the wheel and the sdist, in dist/
	rm -rf dist
	$(BIN)/python -m hatchling build

bench: setup ## measure throughput and latency on this machine
	$(BIN)/fencepost bench

audit: setup ## look up known vulnerabilities of the pinned versions; needs PyPI
	$(BIN)/uv tool run pip-audit --strict --no-deps --disable-pip --requirement constraints.txt

pins: setup ## check that the pins install from wheels on every supported system and Python
	$(BIN)/python scripts/pins.py

# It does not wait for `setup`, which fails while the pins contradict pyproject.toml.
constraints: $(if $(wildcard $(BIN)/uv),,setup) ## pin new dependencies; UPGRADE=1 pins the newest versions of everything
	$(BIN)/python scripts/pins.py $(if $(UPGRADE),--upgrade,--write)

help-all: ## the other targets: slow tests, CI, soaks and releases
	$(call LIST_TARGETS,0)
