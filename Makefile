# Start with `make demo` or `make test`. Both create .venv first.
# Run `make verify` before each commit. `make fix` applies the automatic fixes.

VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check
# Extra arguments for pytest, as in: make test ARGS="tests/core -x"
ARGS ?=

# The tests start hundreds of processes. Without cached bytecode, each process would compile every module again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help setup setup-libp2p demo test soak verify messages lint fix docs bench guards lock

help:
	@echo "make demo             start three nodes on this machine, kill their leader, and report the result"
	@echo "make setup            create the development environment in .venv (the other targets do this too)"
	@echo "make setup-libp2p     create .venv/libp2p, a second environment that also has py-libp2p; this needs a C compiler"
	@echo "make test             run the quick tests; .ci/run also runs the slow ones"
	@echo "make soak             before a release: play further seeds, and run the very long tests"
	@echo "make verify           before each commit: check lint, types, imports and generated code, and run the quick tests"
	@echo "make messages         after adding a message or a method to a primitive: list the steps that are still missing"
	@echo "make fix              format the code, apply ruff's automatic fixes, and regenerate the generated code"
	@echo "make docs             build the documentation into docs/_build/html; warnings are errors"
	@echo "make bench            run the benchmarks, compare them with this machine's raw limits, and write JSON"
	@echo "make guards           remove each rule of docs/internals/safety.md from a copy of the code, and check that a test fails"
	@echo "make lock             update requirements.lock and requirements-libp2p.lock, which pin the two environments"

setup: $(READY)

# --require-hashes installs exactly the files that were tested. tauraft itself is built without isolation, so that the
# build uses the locked version of hatchling.
# uv is seven times as fast as pip, but does not read pip's configuration. If only that configuration names a reachable
# package index, uv fails and pip installs the packages instead.
$(READY): requirements.lock pyproject.toml tools/prepare.sh
	@if [ -x $(BIN)/python ]; then export PYTHON=$(BIN)/python; fi; python=$$(sh tools/prepare.sh) && \
		{ [ -x $(BIN)/python ] || "$$python" -m venv $(VENV); }
	@sed -n '/^uv==/,/[^\\]$$/p' requirements.lock >$(VENV)/uv.txt
	$(PIP) --require-hashes -r $(VENV)/uv.txt
	$(BIN)/uv pip install --quiet --python $(BIN)/python --compile-bytecode --require-hashes -r requirements.lock \
		|| $(PIP) --require-hashes -r requirements.lock
	$(PIP) --no-deps --no-build-isolation -e .
	@touch $@

setup-libp2p: $(VENV)/libp2p/.ready

$(VENV)/libp2p/.ready: $(READY) requirements-libp2p.lock tools/install_libp2p.sh tools/libp2p-build.txt
	sh tools/install_libp2p.sh
	@touch $@

demo: $(READY)
	@$(BIN)/tauraft demo

# Three workers suit a machine with two cores, because some of the tests mostly wait.
test: $(READY)
	$(BIN)/pytest -n 3 --divide-files -q -m "not slow and not soak" $(ARGS)

soak:
	$(if $(ARGS),$(error make soak takes no ARGS; to run a part, use $(BIN)/pytest -m soak $(ARGS)))
	.ci/run soak

verify: lint test

# The checks of "Adding a message to a primitive" in CONTRIBUTING.md. `make verify` includes them.
messages: $(READY)
	$(BIN)/python -m tauraft.util.twin --check
	$(BIN)/python -m tools.catalog
	$(BIN)/pytest -q --tb=line -m "not slow and not soak" tests/released/test_messages.py \
		tests/server/state_machine/costs tests/simulator/test_dense_runs.py \
		tests/facade/test_cancelled_waits.py::test_every_waiting_command_is_covered_by_the_cancellation_tests

lint: $(READY)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports --no-logo --no-cache
	$(BIN)/python -m tauraft.util.twin --check
	$(BIN)/python -m tools.catalog

fix: $(READY)
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .
	$(BIN)/python -m tauraft.util.twin --write
	$(BIN)/python -m tools.catalog --write

docs: $(READY)
	$(BIN)/sphinx-build -W --keep-going -q -b html docs docs/_build/html

bench: $(READY)
	$(BIN)/python -m benchmarks.run

guards: $(READY)
	$(BIN)/pytest -n 3 --dist worksteal -q -m guard $(ARGS)

# The lock files name no package index and no local path, so they work on any machine.
# The second one keeps the versions of the first, except that py-libp2p has an upper bound for zeroconf.
LOCK := $(BIN)/uv pip compile pyproject.toml --universal --python-version 3.15 --upgrade --generate-hashes \
	--no-emit-index-url --no-emit-find-links --custom-compile-command "make lock" --quiet
lock: $(READY)
	$(LOCK) --group dev -o requirements.lock
	sed 's/ \\$$//; /^ *--hash/d; /^zeroconf==/d' requirements.lock \
		| $(LOCK) --extra libp2p --constraints - --no-annotate -o requirements-libp2p.lock
