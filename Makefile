# Every target makes its own .venv first; nothing here needs root (interop skips what it may not do).
# The .venv has the exact versions of pins.txt, so that no new release of a dependency turns an unchanged tree red.
# To take over newer ones: `make newest` tries them, then `make pins` writes them into pins.txt.
PYTHON ?= python3
# More tests at once than there are processors: those of servers wait for most of their time.
JOBS ?= $(shell n=$$(nproc 2>/dev/null || echo 2); echo $$((n + (n + 1) / 2)))

# Python keeps what it has compiled, whatever the shell says: else each process that a test starts compiles everything.
export PYTHONDONTWRITEBYTECODE :=

BIN := .venv/bin
READY := .venv/ready
PYTEST = $(BIN)/python -m pytest -q -rfEs -n $(JOBS)
PIP := python -m pip --disable-pip-version-check
NEWEST := .venv-newest
EXTRAS := cli,fast,fsspec,test,programs,dev

.PHONY: demo test test-rest check format bench interop soak newest pins

demo: $(READY)
	@$(BIN)/volgraph demo $(ARGS)

test: $(READY)
	@HYPOTHESIS_PROFILE=ci $(PYTEST) tests/smoke tests/unit $(ARGS)

test-rest: $(READY)
	@HYPOTHESIS_PROFILE=ci $(PYTEST) tests/integration tests/properties $(ARGS)

check: $(READY)
	@$(BIN)/ruff format --check .
	@$(BIN)/ruff check .
	@$(BIN)/mypy

format: $(READY)
	@$(BIN)/ruff check --fix .
	@$(BIN)/ruff format .

bench: $(READY)
	@$(BIN)/python -m benchmarks $(ARGS)

# The tests of one file share a cluster or a mount, so they stay together.
interop: $(READY)
	@HYPOTHESIS_PROFILE=ci $(PYTEST) --maxprocesses 8 --dist loadfile tests/interop $(ARGS)

# The cases marked `soak` in addition to the others, and 50 times as many Hypothesis examples, with new seeds.
soak: $(READY)
	@HYPOTHESIS_PROFILE=soak $(PYTEST) -m '' -o faulthandler_timeout=3600 --ignore tests/interop $(ARGS)

# The tests with the newest releases that pyproject.toml allows. `<` is a pinned version, `>` the newest one.
newest:
	@$(check_python)
	@$(PYTHON) -m venv --clear $(NEWEST)
	@$(NEWEST)/bin/$(PIP) install -qq --upgrade setuptools
	@$(NEWEST)/bin/$(PIP) install -qq --no-build-isolation -e '.[$(EXTRAS)]'
	@$(NEWEST)/bin/$(PIP) list --format=freeze --exclude-editable --exclude pip >$(NEWEST)/pins.txt
	@diff pins.txt $(NEWEST)/pins.txt | grep '^[<>]' || echo "the pinned versions are the newest"
	@$(MAKE) --no-print-directory test test-rest BIN=$(NEWEST)/bin READY=

# From the oldest Python: what is released for it runs on the later ones, but not the other way round.
pins:
	@$(NEWEST)/bin/python -c 'import sys; sys.exit(sys.version_info[:2] != (3, 11))' 2>/dev/null || \
	    { echo "pins.txt is made with Python 3.11; first run: make newest PYTHON=python3.11" >&2; exit 1; }
	@cp $(NEWEST)/pins.txt pins.txt

define check_python
$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || \
    { echo "volgraph needs Python 3.11 or newer as '$(PYTHON)'; name another one with: make PYTHON=python3.12" >&2; exit 1; }; \
$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || \
    { echo "'$(PYTHON)' lacks the module venv or ensurepip; on Debian and Ubuntu: apt install python3-venv" >&2; exit 1; }
endef

# Done again only when pyproject.toml or pins.txt changes. The project comes last and without an index: pip can choose
# no version then, but names what pins.txt lacks. It is built with the pinned setuptools, not with the newest.
$(READY): pyproject.toml pins.txt
	@$(check_python)
	@$(BIN)/$(PIP) --version >/dev/null 2>&1 || $(PYTHON) -m venv --clear .venv
	@$(BIN)/$(PIP) install -qq --no-deps -r pins.txt
	@$(BIN)/$(PIP) install -qq --no-index --no-build-isolation -e '.[$(EXTRAS)]'
	@touch $@
