# Development commands. Each target creates the virtual environment in .venv first.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
DEMO_READY := $(VENV)/.demo-ready
# The versions to install. `PINS=` takes the newest that the ranges allow.
PINS ?= .ci/pins.txt
PINNED := PINS=$(PINS) sh
INSTALL := $(PINNED) .ci/venv $(PYTHON) $(VENV)
FULL_DEMO := $(BIN)/python -m examples.demo --full --nodes 5

# Many containers set this variable. Tests and demos start hundreds of processes, and each would recompile every
# module, which takes two thirds of a node's startup time.
export PYTHONDONTWRITEBYTECODE :=

.PHONY: demo demo-full demo-llm llm install pins test stalls acceptance overlapping flood exhaustive release-check clients install-clients replay docker-test deploy-test docs seeds chaos lint ruff spelling mypy bench soak clean

demo: $(DEMO_READY)  ## a variable, a demo selection and a DSPy job on a mesh whose nodes are killed, in about a minute
	$(BIN)/python -m examples.demo

demo-full: $(DEMO_READY)  ## the demo on five nodes, plus an evaluation, DSPy on the mesh and model failover
	$(FULL_DEMO)

demo-llm: $(DEMO_READY)  ## a real language model gets better at a task while a node is killed; downloads SmolLM2
	$(INSTALL) -e '.[llama]'
	command -v llama-server >/dev/null || $(PINNED) .ci/ollama $(VENV) || $(PINNED) .ci/model $(VENV)
	$(BIN)/python -m examples.ollama --fetch
	$(BIN)/python -m examples.llm_demo

llm: $(DEMO_READY)  ## Ollama, llama.cpp and SmolLM2, over 1 GB; once installed, the demos and the tests use them
	$(INSTALL) -e '.[llama]'
	-$(PINNED) .ci/ollama $(VENV)
	$(PINNED) .ci/model $(VENV)

install: $(READY)  ## install the development environment

pins: $(READY)  ## renew the pinned versions in .ci/pins.txt
	$(BIN)/python .ci/pins.py

# Tests mostly wait for real nodes, so use more workers than cores.
WORKERS ?= 5
PYTEST := $(BIN)/python -m pytest --dist loadfile -p tests.support.cpu_report --durations=30
# This test runs mypy, which takes over a minute unless `make mypy` has filled its cache.
DOCS_TYPES := tests/docs/test_python.py::test_python_in_the_docs_type_checks
SUITE := --ignore tests/docker --ignore tests/acceptance --ignore tests/netns --deselect $(DOCS_TYPES)

test: $(READY)  ## the test suite, on 2 cores in 5 to 8 minutes
	$(PYTEST) -n $(WORKERS) -m "not slow and not soak and not docker" $(SUITE) -p tests.support.skip_summary -rfE $(ARGS)

# Three of these workers always run. The others start a test only while the CPU has room.
OVERLAPPING := $(PYTEST) -n 7 -p tests.support.spare_cpu
# This test fills every core by itself. Other tests would deschedule its nodes, which rightly causes an election.
FLOOD := tests/acceptance/faults/test_flood.py

acceptance: overlapping flood  ## the tests marked slow, and long scenarios with real processes

overlapping: $(READY)
	$(OVERLAPPING) -m "slow and not exhaustive and not soak and not docker" --ignore tests/docker --ignore $(FLOOD) \
		--deselect $(DOCS_TYPES) $(ARGS)

flood: $(READY)
	$(BIN)/python -m pytest $(FLOOD)

exhaustive: $(READY)  ## the variants that `make acceptance` leaves out, such as every workload with every fault
	$(OVERLAPPING) -m exhaustive $(ARGS)

stalls: $(READY)  ## the changed test files, five times with a stalling event loop: make stalls BASE=HEAD~3
	BASE=$(BASE) sh .ci/stalls $(BIN)/python $(TESTS)

release-check:  ## every check, on a clone of the last commit and with the newest versions of all packages
	rm -rf build/release-check
	git clone -q . build/release-check
	bash build/release-check/.ci/run --release $(STAGES)

# Third-party clients have their own environment, because their pinned versions may conflict with ours.
CLIENTS := .make/clients

install-clients: $(CLIENTS)/venv/.ready $(CLIENTS)/js/.ready

clients: install-clients  ## real clients against each upstream protocol; needs Node.js 26
	sh .ci/loopback-only $(CLIENTS)/venv/bin/python -m tests.clients $(ARGS)

replay: $(CLIENTS)/venv/.ready  ## recorded vendor traffic: make replay CASSETTES=../pydantic-ai
	sh .ci/loopback-only $(CLIENTS)/venv/bin/python -m tests.clients.replay $(CASSETTES)

$(CLIENTS)/venv/.ready: pyproject.toml tests/clients/requirements.txt
	sh .ci/venv $(PYTHON) $(@D) -e . -r tests/clients/requirements.txt
	@touch $@

$(CLIENTS)/js/.ready: tests/clients/package.json
	mkdir -p $(@D) && cp $< $(@D)
	npm install --prefix $(@D) --ignore-scripts --no-audit --no-fund
	@touch $@

docker-test: $(READY)  ## nodes in containers; needs a Docker engine, or: sh .ci/docker make docker-test
	$(BIN)/python -m pytest -m docker tests/docker

deploy-test: $(READY)  ## the shipped files on real Kubernetes, Slurm and systemd; for one: make deploy-test SYSTEMS=slurm
	sh tests/deploy/run $(BIN)/python $(SYSTEMS)

docs: .make/docs/.ready  ## the documentation site, in build/docs/site; fails on any warning
	.make/docs/bin/python .ci/build_docs.py

.make/docs/.ready: docs/requirements.txt $(PINS)
	$(PINNED) .ci/venv $(PYTHON) $(@D) -r $<
	@touch $@

# Simulations, one per line. `make test` runs a few seeds of each; `make seeds` runs SEEDS.
SEEDED := tests/simulation/raft/test_seeds.py
SEEDED += tests/simulation/raft/test_rollback.py
SEEDED += tests/simulation/raft/test_slow.py
SEEDED += tests/simulation/replication/test_services.py
SEEDED += tests/simulation/replication/test_slow.py
SEEDED += tests/simulation/replication/test_silent_hosts.py
SEEDED += tests/simulation/replication/test_leases.py
SEEDED += tests/simulation/test_bystanders.py
SEEDED += tests/simulation/test_long_cuts.py
SEEDED += tests/simulation/test_mass_failure.py
SEEDED += tests/simulation/live/test_protocol.py
SEEDED += tests/simulation/controllers/test_week.py
SEEDED += tests/simulation/bft/test_simulation.py
SEEDED += tests/simulation/bft/test_selection.py
SEEDED += tests/simulation/bft/test_tolerance.py
SEEDED += tests/simulation/ledger/test_limits.py
SEEDED += tests/simulation/ledger/test_liveness.py
SEEDED += tests/simulation/ledger/test_run_accounts.py
SEEDED += tests/meshnode/workers/ecosystems/test_supervisor.py
SEEDED += tests/simulation/detached/test_ownership.py
SEEDED += tests/simulation/routing/test_workloads.py
SEEDED += tests/simulation/routing/test_failover.py
SEEDED += tests/simulation/scale/test_scale.py
SEEDS ?= 200

seeds: $(READY)  ## the simulations over 200 fixed seeds; after a change to a simulated core: make seeds SEEDS=2000
	SEEDS=$(SEEDS) $(BIN)/python -m pytest -q -n 2 --dist load $(SEEDED)

CHAOS_SEEDS ?= 1 2 3 4 5

chaos: $(READY)  ## random operations and faults on real nodes, one or two minutes for each seed: make chaos CHAOS_SEEDS="7 8"
	$(BIN)/python -m tests.acceptance.runs.chaos $(CHAOS_SEEDS)

lint: ruff spelling mypy  ## style, formatting, spelling and types

ruff: $(READY)
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

spelling: $(READY)
	$(BIN)/codespell *.md Makefile .ci benchmarks channels consensus docker docs examples meshnode tests

mypy: $(READY)
	$(BIN)/mypy
	$(BIN)/python -m pytest -q --timeout 900 $(DOCS_TYPES)

bench: $(READY) .make/peers/.ready  ## benchmarks, each with a baseline measured in the same run
	$(INSTALL) -e '.[bench]'
	$(BIN)/python -m benchmarks

.make/peers/.ready: benchmarks/peers.txt
	sh .ci/venv $(PYTHON) $(@D) -r $<
	@touch $@

# Tests with hundreds of nodes use all the CPU, so the other tests run afterwards.
CROWD := tests/netns/test_many_hosts.py

soak: $(READY)  ## long, bounded runs: make soak SEEDS=50000
	$(BIN)/python -m pytest -s -m soak -n 0 $(CROWD)
	$(BIN)/python -m pytest -m soak -n 2 --ignore $(CROWD)
	SEEDS=$(if $(filter environment command,$(firstword $(origin SEEDS))),$(SEEDS),10000) \
		$(BIN)/python -m pytest -q -n 2 --dist load $(SEEDED)

clean:
	rm -rf $(VENV) $(CLIENTS) .mypy_cache .pytest_cache .ruff_cache .hypothesis build dist

$(DEMO_READY): pyproject.toml $(PINS) .ci/venv .ci/install.py
	$(INSTALL) -e '.[dspy,examples]' openai
	@touch $@

$(READY): pyproject.toml $(PINS) .ci/venv .ci/install.py
	$(INSTALL) -e '.[dev,dspy,llama,postgres,redis]'
	$(BIN)/python .ci/precompile.py
	@touch $@ $(DEMO_READY)
