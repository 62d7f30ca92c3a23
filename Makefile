# Every target first installs what it needs into .venv; nothing here needs root (interop skips what it may not do).
# The .venv has the exact versions of pins.txt, so that no new release of a dependency turns an unchanged tree red.
# To take over newer ones: `make newest` tries them, then `make pins` writes them into pins.txt.
PYTHON ?= python3.15
# More tests at once than there are processors: those of servers wait for most of their time.
JOBS ?= $(shell n=$$(nproc 2>/dev/null || echo 2); echo $$((n + (n + 1) / 2)))

# Python keeps what it has compiled, whatever the shell says: else each process that a test starts compiles everything.
export PYTHONDONTWRITEBYTECODE :=

VENV := .venv
BIN := $(VENV)/bin
DEMO_READY := $(VENV)/demo-ready
TEST_READY := $(VENV)/test-ready
READY := $(VENV)/ready
DOCS_READY := $(VENV)/docs-ready
DOCS_JS := $(VENV)/docs-js
PYTEST_FLAGS = -q -rfEs -n $(JOBS) --dist worksteal
PYTEST = $(BIN)/python -m pytest $(PYTEST_FLAGS)
# The interop tests of one file share a cluster or a mount, so they stay together.
INTEROP_TESTS := --maxprocesses 8 --dist loadfile tests/interop
NIGHTLY := -m 'nightly and not soak'
PIP := python -m pip --disable-pip-version-check
# A plain path entry, because type checkers cannot follow an import hook. It needs the symlinks, which an sdist lacks.
EDITABLE := $(if $(wildcard volgraph/graph/__init__.py),--config-settings editable_mode=compat) -e
NEWEST := .venv-newest
# The extras of pyproject.toml that DEMO_READY, TEST_READY and READY stand for. Each set includes the previous one.
DEMO_EXTRAS := cipher
TEST_EXTRAS := $(DEMO_EXTRAS),bucket,cli,fast,fsspec,test
EXTRAS := $(TEST_EXTRAS),programs,dev
SOURCE := graph translators volgraph volspec

.PHONY: demo demo-system test test-unit test-rest test-layers test-site check complexity format docs reference bench interop portable nightly soak newest pins
# Targets install into the same environment.
.NOTPARALLEL:

demo: demo-system $(DEMO_READY)
	@$(BIN)/volgraph demo $(ARGS)

# Comes before the installation, which would be wasted on another system.
demo-system:
	@[ "$$(uname -s)" = Linux ] || { \
	    echo "the demo requires Linux; run it in a Linux container or virtual machine" >&2; \
	    echo "hint: to simulate failures on this system, follow docs/guide/install.md and docs/guide/testing-apps.md" >&2; \
	    exit 1; }

test: $(TEST_READY)
	@HYPOTHESIS_PROFILE=ci $(PYTEST) -m 'not slow and not nightly and not soak' tests/smoke tests/unit $(ARGS)

# `test`, and also the unit tests marked `slow`.
test-unit: $(TEST_READY)
	@HYPOTHESIS_PROFILE=ci $(PYTEST) tests/smoke tests/unit $(ARGS)

test-rest: $(READY)
	@HYPOTHESIS_PROFILE=ci $(PYTEST) --durations=20 tests/integration tests/properties $(ARGS)

# A sample of the outage, status and maintenance tests, with an empty translator on every edge.
test-layers: $(READY)
	@HYPOTHESIS_PROFILE=ci $(PYTEST) --layers=sample $(ARGS)

check: $(READY) complexity
	@$(BIN)/ruff format --check .
	@$(BIN)/ruff check .
	@$(BIN)/mypy

# radon's rank D starts at 21. It lists the functions, but exits with 0.
complexity: $(READY)
	@found=$$($(BIN)/radon cc --min D --show-complexity --show-closures $(SOURCE)) || exit; \
	[ -z "$$found" ] || { printf 'cyclomatic complexity above 20:\n%s\n' "$$found" >&2; exit 1; }

format: $(READY)
	@$(BIN)/ruff check --fix .
	@$(BIN)/ruff format .

# Builds the manual into build/site. Any warning, such as a broken link, is an error.
docs: $(DOCS_READY) $(DOCS_JS)/ready
	@NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --strict $(ARGS)

# Builds the manual, and checks in Chromium that it works without a network.
test-site: docs
	@VOLGRAPH_SITE=build/site $(BIN)/python -m pytest -q -rfEs tests/integration/docs/test_site.py

# Rewrites the pages of docs/reference that are generated from the code and committed.
reference: $(READY)
	@$(BIN)/python -m docs.tools.generate

bench: $(READY)
	@$(BIN)/python -m benchmarks $(ARGS)

interop: $(READY)
	@HYPOTHESIS_PROFILE=ci $(PYTEST) --durations=20 $(INTEROP_TESTS) $(ARGS)

# The portable layers on the Python of Windows, under Wine, and on Pyodide. Names what this machine cannot run.
portable: $(READY)
	@HYPOTHESIS_PROFILE=ci tests/portable/run ci $(VENV) $(JOBS) $(ARGS)

# What CI leaves out for time: the cases marked `nightly`, the rest of `test-layers`, the benchmark of replicators,
# all unit tests under Wine, and the fsspec tests with the newest releases. Every part runs even if one fails.
# pytest exits with 5 if ARGS select nothing in a part.
nightly: $(READY)
	@export HYPOTHESIS_PROFILE=ci; status=0; \
	for tests in '--ignore tests/interop --ignore tests/portable' '$(INTEROP_TESTS)'; do \
	    $(PYTEST) $(NIGHTLY) -o faulthandler_timeout=600 $$tests $(ARGS) $(if $(ARGS),|| [ $$? = 5 ]) || status=1; \
	done; \
	$(PYTEST) --layers=all $(ARGS) $(if $(ARGS),|| [ $$? = 5 ]) || status=1; \
	$(if $(ARGS),,$(BIN)/python -m tests.proofs.replicators || status=1;) \
	tests/portable/run nightly $(VENV) $(JOBS) $(ARGS) || status=1; \
	($(install_newest) && $(NEWEST)/bin/python -m pytest $(PYTEST_FLAGS) tests/integration/fsspec $(ARGS)) \
	    $(if $(ARGS),|| [ $$? = 5 ]) || status=1; \
	exit $$status

# The cases marked `soak` in addition to the others, and 50 times as many Hypothesis examples, with new seeds.
soak: $(READY)
	@HYPOTHESIS_PROFILE=soak $(PYTEST) -m '' -o faulthandler_timeout=3600 --ignore tests/interop --ignore tests/portable $(ARGS)

# The tests with the newest releases that pyproject.toml allows. `<` is a pinned version, `>` the newest one.
newest:
	@$(install_newest)
	@$(NEWEST)/bin/$(PIP) list --format=freeze --exclude-editable --exclude pip >$(NEWEST)/test-pins.txt
	@$(NEWEST)/bin/$(PIP) install -qq --no-build-isolation -c $(NEWEST)/test-pins.txt -e '.[docs]'
	@$(NEWEST)/bin/$(PIP) list --format=freeze --exclude-editable --exclude pip >$(NEWEST)/pins.txt
	@diff pins.txt $(NEWEST)/pins.txt | grep '^[<>]' || echo "the pinned versions are the newest"
	@$(MAKE) --no-print-directory test-unit test-rest docs VENV=$(NEWEST) TEST_READY= READY= DOCS_READY=

pins:
	@[ -f $(NEWEST)/pins.txt ] || { echo "no versions to record; first run: make newest" >&2; exit 1; }
	@cp $(NEWEST)/pins.txt pins.txt

require_version := import sys; sys.exit(sys.version_info < (3, 15))

define check_python
$(PYTHON) -c '$(require_version)' 2>/dev/null || { \
    echo "volgraph needs Python 3.15 or newer, and '$(PYTHON)' is missing or older" >&2; \
    echo "hint: install it as docs/guide/install.md shows, or run: make PYTHON=/path/to/python3.15" >&2; \
    exit 1; }; \
$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || \
    { echo "'$(PYTHON)' lacks the module venv or ensurepip; on Debian and Ubuntu: apt install python3.15-venv" >&2; exit 1; }
endef

define install_newest
$(check_python); \
$(PYTHON) -m venv --clear $(NEWEST) && \
$(NEWEST)/bin/$(PIP) install -qq --upgrade setuptools && \
$(NEWEST)/bin/$(PIP) install -qq --no-build-isolation -e '.[$(EXTRAS)]'
endef

# $(call install,EXTRAS,PIP_FLAGS) installs the project in the pinned versions, and builds it with the pinned setuptools.
# It replaces an environment that is broken or has an older Python.
define install
@$(BIN)/python -c 'import pip; $(require_version)' 2>/dev/null || { $(check_python); $(PYTHON) -m venv --clear $(VENV); }
@$(BIN)/$(PIP) install -qq $(2) -c pins.txt setuptools
@$(BIN)/$(PIP) install -qq $(2) -c pins.txt --no-build-isolation $(EDITABLE) '.[$(1)]'
endef

# The two quick targets let Python compile the modules that it imports, which are a fraction of those installed.
$(DEMO_READY): pyproject.toml pins.txt
	$(call install,$(DEMO_EXTRAS),--no-compile)
	@touch $@

$(TEST_READY): pyproject.toml pins.txt
	$(call install,$(TEST_EXTRAS),--no-compile)
	@touch $(DEMO_READY) $@

$(READY): pyproject.toml pins.txt
	$(call install,$(EXTRAS))
	@touch $(DEMO_READY) $(TEST_READY) $@

$(DOCS_READY): $(READY)
	$(call install,docs)
	@touch $@

# Mermaid, which docs/tools/hooks.py copies into the site. npm only downloads it and verifies its checksum.
$(DOCS_JS)/ready: docs/tools/package.json docs/tools/package-lock.json | $(READY)
	@command -v npm >/dev/null || \
	    { echo "the manual's diagrams need npm; install Node.js 26, which includes it" >&2; exit 1; }
	@mkdir -p $(DOCS_JS) && cp $^ $(DOCS_JS)
	@cd $(DOCS_JS) && npm ci --engine-strict --ignore-scripts --no-audit --no-fund --no-update-notifier >/dev/null
	@touch $@
