# `make demo` and `make test` are all a newcomer needs; both make .venv first.
# `make verify` is the quick check before a commit; `make fix` repairs what can be repaired.

VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check
# Given to pytest besides: make test ARGS="tests/core -x"
ARGS ?=

# Tests start hundreds of processes: without bytecode, each would compile every module again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help setup demo test verify lint fix docs bench guards lock

help:
	@echo "make demo             three nodes on this machine, their leader killed, and a verdict"
	@echo "make setup            the development environment in .venv; the others make it, too"
	@echo "make test             every test but the slow ones"
	@echo "make verify           lint, types, import contracts, generated code, fast tests: before each commit"
	@echo "make fix              format, repair what ruff can repair, renew generated code"
	@echo "make docs             the pages, in docs/_build/html; a warning is an error"
	@echo "make bench            speed beside the raw limits of this machine; writes JSON"
	@echo "make guards           take each rule of docs/internals/safety.md out of a copy of the code: a test must fail"
	@echo "make lock             renew the locked development environment"

setup: $(READY)

# --require-hashes: what was tried is what is installed. The project itself is built without isolation, by the locked hatchling.
# uv needs a seventh of pip's time. It does not read pip's configuration: where that alone names an index that can be reached, pip does the work.
$(READY): requirements.lock pyproject.toml tools/prepare.sh
	@python=$$(sh tools/prepare.sh) && { [ -x $(BIN)/python ] || "$$python" -m venv $(VENV); }
	@sed -n '/^uv==/,/[^\\]$$/p' requirements.lock >$(VENV)/uv.txt
	$(PIP) --require-hashes -r $(VENV)/uv.txt
	$(BIN)/uv pip install --quiet --python $(BIN)/python --compile-bytecode --require-hashes -r requirements.lock \
		|| $(PIP) --require-hashes -r requirements.lock
	$(PIP) --no-deps --no-build-isolation -e .
	@touch $@

demo: $(READY)
	@$(BIN)/tauraft demo

# One worker more than a 2-core machine has cores: a third of the tests start processes and mostly wait for them. Workers steal work: dealt out
# beforehand, one would idle while another goes on.
test: $(READY)
	$(BIN)/pytest -n 3 --dist worksteal -m "not slow" $(ARGS)

verify: lint
	$(BIN)/pytest -n 2 --dist worksteal -q -m "not slow and not middle" $(ARGS)

lint: $(READY)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-logo --no-cache
	$(BIN)/python -m tauraft.twin --check

fix: $(READY)
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .
	$(BIN)/python -m tauraft.twin --write

docs: $(READY)
	$(BIN)/sphinx-build -W --keep-going -q -b html docs docs/_build/html

bench: $(READY)
	$(BIN)/python -m benchmarks.run

guards: $(READY)
	$(BIN)/pytest -n 2 -m slow tests/project/test_guards.py $(ARGS)

# No index and no path in it: it holds on any machine, for every Python we support.
lock: $(READY)
	$(BIN)/uv pip compile pyproject.toml --group dev --universal --python-version 3.11 --generate-hashes \
		--no-emit-index-url --no-emit-find-links --custom-compile-command "make lock" --quiet -o requirements.lock
