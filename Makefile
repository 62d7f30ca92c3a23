# Every target first installs what it needs into .venv; nothing here needs root (interop skips what it may not do).
# The .venv has the exact versions of pins.txt, so that no new release of a dependency turns an unchanged tree red.
# To take over newer ones: `make newest` tries them, then `make pins` writes them into pins.txt.
PYTHON ?= python3
# The interpreters of `make matrix`: names to find on the PATH, or paths.
PYTHONS ?= python3.11 python3.12 python3.13 python3.14 python3.15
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
PYTEST = $(BIN)/python -m pytest -q -rfEs -n $(JOBS) --dist worksteal
# The interop tests of one file share a cluster or a mount, so they stay together.
INTEROP_TESTS := --maxprocesses 8 --dist loadfile tests/interop
NIGHTLY := -m 'nightly and not soak'
PIP := python -m pip --disable-pip-version-check
# A plain path entry, because type checkers cannot follow an import hook. It needs the symlinks, which an sdist lacks.
EDITABLE := $(if $(wildcard volgraph/graph/__init__.py),--config-settings editable_mode=compat) -e
NEWEST := .venv-newest
OLDEST := .venv-oldest
# The extras of pyproject.toml that DEMO_READY, TEST_READY and READY stand for. Each set includes the previous one.
DEMO_EXTRAS := cipher
TEST_EXTRAS := $(DEMO_EXTRAS),bucket,cli,fast,fsspec,test
EXTRAS := $(TEST_EXTRAS),programs,dev
UNIT_TESTS := tests/unit
# What `make matrix` and `make oldest` run: the unit tier, and the slower tests of single components.
VERSION_TESTS := $(UNIT_TESTS) $(addprefix tests/properties/,conformance testing volspec/test_spec_size_limits.py)
FSSPEC_TESTS := tests/integration/fsspec
SOURCE := graph translators volgraph volspec

.PHONY: demo demo-system test test-unit test-rest test-layers test-site check complexity format docs reference bench interop portable nightly soak matrix oldest newest pins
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
	@HYPOTHESIS_PROFILE=ci $(PYTEST) tests/smoke $(UNIT_TESTS) $(ARGS)

test-unit: $(TEST_READY)
	@HYPOTHESIS_PROFILE=ci $(PYTEST) $(UNIT_TESTS) $(ARGS)

test-rest: $(READY)
	@HYPOTHESIS_PROFILE=ci $(PYTEST) tests/integration tests/properties $(ARGS)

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

# Builds the manual into build/site. Any warning, such as a broken link, is an error. ruff formats the signatures.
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
	@HYPOTHESIS_PROFILE=ci $(PYTEST) $(INTEROP_TESTS) $(ARGS)

# The portable layers on the Python of Windows, under Wine, and on Pyodide. Names what this machine cannot run.
portable: $(READY)
	@HYPOTHESIS_PROFILE=ci tests/portable/run ci $(VENV) $(JOBS) $(ARGS)

# What CI leaves out for time: the cases marked `nightly`, the rest of `test-layers`, the benchmark of replicators,
# and all of `test-unit` under Wine. Every part runs even if one fails.
# pytest exits with 5 if ARGS select nothing in a part.
nightly: $(READY)
	@export HYPOTHESIS_PROFILE=ci; status=0; \
	for tests in '--ignore tests/interop --ignore tests/portable' '$(INTEROP_TESTS)'; do \
	    $(PYTEST) $(NIGHTLY) -o faulthandler_timeout=600 $$tests $(ARGS) $(if $(ARGS),|| [ $$? = 5 ]) || status=1; \
	done; \
	$(PYTEST) --layers=all $(ARGS) $(if $(ARGS),|| [ $$? = 5 ]) || status=1; \
	$(if $(ARGS),,$(BIN)/python -m tests.proofs.replicators || status=1;) \
	tests/portable/run nightly $(VENV) $(JOBS) $(ARGS) || status=1; \
	exit $$status

# The cases marked `soak` in addition to the others, and 50 times as many Hypothesis examples, with new seeds.
soak: $(READY)
	@HYPOTHESIS_PROFILE=soak $(PYTEST) -m '' -o faulthandler_timeout=3600 --ignore tests/interop --ignore tests/portable $(ARGS)

# VERSION_TESTS on each of PYTHONS, each in its own environment. A name stands for the first program of that name on
# the PATH that runs, because a pyenv shim may exist and fail.
matrix:
	@status=0; ran=; summary=; \
	for name in $(PYTHONS); do \
	    case $$name in */*) candidates=$$name;; *) candidates=$$(echo "$$PATH:" | sed "s|:|/$$name:|g");; esac; \
	    python=$$(IFS=:; for each in $$candidates; do "$$each" -c '$(print_executable)' 2>/dev/null && break; done); \
	    if [ -z "$$python" ]; then summary="$${summary}NOT RUN: $$name (not found)\n"; continue; fi; \
	    version=$$("$$python" -V | cut -d ' ' -f 2); ran=yes; result=passed; \
	    venv=.venv-$$version-$$(echo "$$python" | cksum | cut -d ' ' -f 1); \
	    echo "== Python $$version ($$python)"; \
	    $(MAKE) --no-print-directory test-unit PYTHON="$$python" VENV="$$venv" UNIT_TESTS="$(VERSION_TESTS)" || \
	        { result=FAILED; status=1; }; \
	    summary="$$summary$$result: Python $$version ($$python)\n"; \
	done; \
	printf %b "$$summary"; \
	[ -n "$$ran" ] || { echo 'no interpreter found; name some with: make matrix PYTHONS="/path/a /path/b"' >&2; exit 1; }; \
	exit $$status

# VERSION_TESTS and the fsspec tests with the lowest version that pyproject.toml allows of each direct dependency.
oldest: BIN := $(OLDEST)/bin
oldest:
	@$(check_python)
	@$(PYTHON) -c '$(exit_unless_311)' || \
	    { echo "the oldest releases need Python 3.11; run: make oldest PYTHON=python3.11" >&2; exit 1; }
	@$(PYTHON) -m venv --clear $(OLDEST)
	@$(PYTHON) -c "$$LOWEST_VERSIONS" >$(OLDEST)/pins.txt
	@$(OLDEST)/bin/$(PIP) install -qq -r $(OLDEST)/pins.txt
	@$(OLDEST)/bin/$(PIP) install -qq --no-index --no-build-isolation -e '.[$(TEST_EXTRAS),programs]'
	@HYPOTHESIS_PROFILE=ci $(PYTEST) $(VERSION_TESTS) $(FSSPEC_TESTS) $(ARGS)

# The tests with the newest releases that pyproject.toml allows. `<` is a pinned version, `>` the newest one.
newest:
	@$(check_python)
	@$(PYTHON) -m venv --clear $(NEWEST)
	@$(NEWEST)/bin/$(PIP) install -qq --upgrade setuptools
	@$(NEWEST)/bin/$(PIP) install -qq --no-build-isolation -e '.[$(EXTRAS)]'
	@$(NEWEST)/bin/$(PIP) list --format=freeze --exclude-editable --exclude pip >$(NEWEST)/test-pins.txt
	@$(NEWEST)/bin/$(PIP) install -qq --no-build-isolation -c $(NEWEST)/test-pins.txt -e '.[docs]'
	@$(NEWEST)/bin/$(PIP) list --format=freeze --exclude-editable --exclude pip >$(NEWEST)/pins.txt
	@diff pins.txt $(NEWEST)/pins.txt | grep '^[<>]' || echo "the pinned versions are the newest"
	@$(MAKE) --no-print-directory test test-rest docs VENV=$(NEWEST) TEST_READY= READY= DOCS_READY=

# From the oldest Python: what is released for it runs on the later ones, but not the other way round.
pins:
	@$(NEWEST)/bin/python -c '$(exit_unless_311)' 2>/dev/null || \
	    { echo "pins.txt is made with Python 3.11; first run: make newest PYTHON=python3.11" >&2; exit 1; }
	@cp $(NEWEST)/pins.txt pins.txt

exit_unless_311 := import sys; sys.exit(sys.version_info[:2] != (3, 11))
print_executable := import os, sys; print(os.path.realpath(sys.executable))

# Prints each requirement of pyproject.toml with `==` for `>=`. An extra may raise a bound. `dev` and `docs` run no test.
define LOWEST_VERSIONS
import sys, tomllib
with open("pyproject.toml", "rb") as file:
    toml = tomllib.load(file)
extras = toml["project"]["optional-dependencies"]
del extras["dev"], extras["docs"]
lowest = {}
for requirement in sum(extras.values(), toml["build-system"]["requires"] + toml["project"]["dependencies"]):
    name, _, version = requirement.partition(">=")
    if not version:
        sys.exit(f"pyproject.toml: {requirement} has no lower bound")
    lowest[name] = f"{name}=={version}"
print("\n".join(lowest.values()))
endef
oldest: export LOWEST_VERSIONS := $(LOWEST_VERSIONS)

define check_python
$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || \
    { echo "volgraph needs Python 3.11 or newer as '$(PYTHON)'; name another one with: make PYTHON=python3.12" >&2; exit 1; }; \
$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || \
    { echo "'$(PYTHON)' lacks the module venv or ensurepip; on Debian and Ubuntu: apt install python3-venv" >&2; exit 1; }
endef

# $(call install,EXTRAS,PIP_FLAGS) installs the project in the pinned versions, and builds it with the pinned setuptools.
define install
@$(check_python)
@$(BIN)/$(PIP) --version >/dev/null 2>&1 || $(PYTHON) -m venv --clear $(VENV)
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
	    { echo "the manual's diagrams need npm; on Debian and Ubuntu: apt install npm" >&2; exit 1; }
	@mkdir -p $(DOCS_JS) && cp $^ $(DOCS_JS)
	@cd $(DOCS_JS) && npm ci --ignore-scripts --no-audit --no-fund --no-update-notifier >/dev/null
	@touch $@
