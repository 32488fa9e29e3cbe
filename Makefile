# Every target creates the environment in .venv when it first needs it. See `make help`.

SHELL := bash
.SHELLFLAGS := -euo pipefail -c
.DELETE_ON_ERROR:
.DEFAULT_GOAL := help

VENV := .venv
BIN := $(VENV)/bin
# A second environment that adds the integrations' libraries to .venv.
LAYER := .venv-integrations
# Likewise, for the generator of the site.
DOCS_LAYER := .make/docs

# Which torch: cpu, cuda or existing. Defaults to the choice that the environment was made with.
TORCH ?= $(or $(shell cat $(VENV)/diloco-torch 2>/dev/null),cpu)
ifeq ($(filter cpu cuda existing,$(TORCH)),)
$(error TORCH is '$(TORCH)'; one of cpu, cuda, existing)
endif

# Minimum inner step of `make run`, seconds. It keeps four learners on two cores equally fast.
PACE ?= 0.2

# Extra arguments: make run ARGS="--learners 2", make test ARGS="-k layout"
ARGS ?=

# The packages are installed without bytecode. If the shell forbade writing it, every process of a
# fleet would recompile torch. The bytecode goes into the environment, not beside the sources.
export PYTHONDONTWRITEBYTECODE :=
export PYTHONPYCACHEPREFIX := $(CURDIR)/$(VENV)/bytecode

STAMP := $(VENV)/.installed-$(TORCH)
# The module behind each `make proof-NAME`: a benchmark, or the long form of a test.
PROOF_determinism := tests.simulation.determinism_campaign
PROOF_failover := tests.integration.failover_campaign
PROOF_fuzz := tests.simulation.fuzz_campaign
PROOF_lasting := tests.simulation.lasting_campaign
PROOF_pretraining := tests.learner.pretraining_campaign
PROOF_scripts := tests.learner.scripts_campaign
PROOF_simulation := tests.simulation.simulation_campaign
PROOFS := $(sort determinism failover fuzz lasting pretraining scripts simulation $(subst _,-,$(patsubst benchmarks/proofs/%.py,%,\
	$(filter-out %/__init__.py,$(wildcard benchmarks/proofs/*.py)))))
EXPERIMENTS = $(subst _,-,$(basename $(notdir $(shell grep -l __main__ benchmarks/paper/*.py))))
BENCHMARKS = $(basename $(notdir $(shell grep -l __main__ benchmarks/speed/*.py)))
RELEASE_PARTS := test-release-suite test-release-integrations test-services test-trainers test-jax test-chart \
	test-lowest test-newest test-lowest-torch test-newest-python \
	storm load fuzz docs test-slurm test-containers test-k8s
PROTOS := $(wildcard protos/decoupled_diloco/v1/*.proto)

$(STAMP): pyproject.toml requirements.lock scripts/setup.sh scripts/setup_environment.py
	@scripts/setup.sh --venv $(VENV) --torch $(TORCH) $(if $(filter undefined,$(origin TORCH_INDEX)),,--index '$(TORCH_INDEX)')
	@touch $@

$(LAYER)/.installed: $(STAMP) requirements/integrations.lock scripts/integrations_environment.py
	@$(BIN)/python scripts/integrations_environment.py --venv $(LAYER)
	@touch $@

.PHONY: help
help:
	@echo 'Everyday targets:'
	@echo 'make run          train a small language model with a fleet on this machine (diloco run)'
	@echo 'make test         the fast tests; ARGS="PATH" or ARGS="-k NAME" runs tests of any tier'
	@echo 'make lint         ruff, mypy, import-linter and buf'
	@echo 'make docs         write the tables in docs/, and build the site with the API reference into artifacts/site/'
	@echo 'make clean        remove the environment and all caches; runs/ stays'
	@echo
	@echo 'Further tests:'
	@echo 'make test-fleets  the tests with fleets of real processes, and other slow ones'
	@echo 'make test-chart   the tests of the Helm chart alone, with the helm on the PATH'
	@echo 'make test-release the tests that .ci/run leaves out: $(RELEASE_PARTS)'
	@echo 'make test-integrations   examples/ and their tests, with the real libraries in $(LAYER)'
	@echo 'make test-services   the Redis tests against Valkey, a learner behind nginx, and S3 on SeaweedFS'
	@echo 'make test-gpu     learners and islands on the GPUs of this machine, with NCCL, and a report to share; give TORCH=existing or TORCH=cuda'
	@echo 'make test-standin the same tests and more on a simulated GPU; needs g++'
	@echo 'make test-trainers   from a wheel, torchtitan, DeepSpeed, Megatron-Core, TRL, sentence-transformers, litgpt, Ray Train, Accelerate and a nanoGPT-style loop, each through a kill'
	@echo 'make test-jax     from a wheel, JAX learners: sharded, beside PyTorch, and through kills'
	@echo 'make test-lowest  tests with every dependency but torch at its lowest declared version'
	@echo 'make test-newest  the same tests with the newest versions, as a fresh pip install gets them'
	@echo 'make test-lowest-torch, test-newest-python   the fast tests and fleets on torch 2.10, or Python 3.15; needs micromamba'
	@echo 'make test-containers   run a fleet of containers and test it; starts an engine if need be'
	@echo 'make test-k8s     start Kubernetes clusters here and test fleets on them; KUBECONFIG=FILE IMAGE=NAME:TAG tests yours'
	@echo 'make test-slurm   start a private Slurm of two nodes here and test examples/slurm on it; needs root'
	@echo 'make chaos        inject faults into fleets and check recovery (diloco chaos run all --short)'
	@echo 'make storm        kill learners at random for a minute, and compare with an undisturbed fleet'
	@echo 'make load         200 learners for a minute, a tenth of them leaving and rejoining every 10 s'
	@echo 'make fuzz         send 20,000 malformed messages to the RPCs and check that no state changes'
	@echo
	@echo 'Measurements:'
	@echo 'make bench        speed and size, into benchmarks/speed/results/; or bench-NAME: $(BENCHMARKS)'
	@echo 'make quality      compare loss and accuracy with data-parallel; ARGS="--form NAME" continues a suite, and ARGS=--help lists them'
	@echo 'make proof-NAME   a long benchmark or test; output goes to benchmarks/proofs/NAME.txt'
	@echo '                  names: $(or $(PROOFS),none yet)'
	@echo 'make paper-NAME   an experiment of the paper; output goes to benchmarks/paper/results/'
	@echo '                  names: $(EXPERIMENTS)'
	@echo 'make peers        install torchft and hivemind into .peers/, for bench-peers and bench-training'
	@echo
	@echo 'Builds and generated files:'
	@echo 'make audit        why every pinned package is there, advisories, bills of materials: artifacts/'
	@echo 'make images       build the container images of compose/ (decoupled-diloco/NAME:dev)'
	@echo 'make environment  only set up .venv, as every other target does first'
	@echo 'make protos       regenerate decoupled_diloco/v1/ after a change of a .proto'
	@echo 'make released-protos   record the protobuf messages of a release; make lint compares with them'
	@echo 'make manifests    copy the settings and the version into the chart and the Dockerfile'
	@echo 'make lock         resolve pyproject.toml anew and write all locks; lock-integrations: only theirs'
	@echo
	@echo 'ARGS="..."        more arguments for run, test, chaos, storm, load, fuzz, audit, test-containers, test-k8s, test-slurm, proof-NAME'
	@echo 'TORCH=cpu|cuda|existing   which torch .venv has; existing keeps the one of your Python'
	@echo 'TORCH_INDEX=URL   extra package index for torch; empty for none'
	@echo 'PYTHON=PATH       the Python that .venv is made with, 3.14 or later'

.PHONY: run
run: $(STAMP)
	@$(BIN)/diloco run --pace $(PACE) $(ARGS)

# Few workers, because the tests start real processes. A file's tests stay together and in
# order. Files start in the order set by conftest.py, longest first.
# Plugins are listed because TORCH=existing would also load those of the surrounding Python.
PYTEST_ENV := OMP_NUM_THREADS=1 PYTEST_DISABLE_PLUGIN_AUTOLOAD=1
PYTEST := -m pytest -p xdist -p asyncio -p timeout -p pytest_cov -p hypothesispytest \
	-q -n 2 --dist loadfile --no-loadscope-reorder

.PHONY: test test-fleets test-release-suite
test: TIER := fast
# A third worker keeps two cores busy while a test waits.
test: PYTEST += -n 3
test-fleets: TIER := integration
test-fleets: PYTEST += --ignore=tests/gpu
test-release-suite: TIER := release
test test-fleets test-release-suite: $(STAMP)
	@$(PYTEST_ENV) $(BIN)/python $(PYTEST) --tier=$(TIER) $(ARGS)

# These are part of test-fleets. CI repeats them with another version of Helm.
.PHONY: test-chart
test-chart: $(STAMP)
	@$(PYTEST_ENV) $(BIN)/python $(PYTEST) -m 'integration and not redis and not release' \
		tests/deploy/test_chart*.py tests/compatibility/test_released_chart.py $(ARGS)

# The second path checks the arguments of the callbacks, which .venv cannot import.
.PHONY: test-integrations test-release-integrations
test-integrations: MARKERS := not release
test-release-integrations: MARKERS := release
test-integrations test-release-integrations: $(LAYER)/.installed
	@$(PYTEST_ENV) $(LAYER)/bin/python $(PYTEST) -m '$(MARKERS)' \
		tests/extras tests/compatibility/test_released_surface.py $(ARGS)

# One process, because each test takes all GPUs. TEST_DEVICE=cpu runs the same checks without any.
TEST_DEVICE ?= cuda
.PHONY: test-gpu
test-gpu: $(STAMP)
	@TEST_DEVICE=$(TEST_DEVICE) $(PYTEST_ENV) $(BIN)/python $(PYTEST) -n 0 -vv -rs --fresh-processes \
		-p tests.support.gpu_report tests/gpu $(ARGS)

.PHONY: test-standin standin
test-standin: $(STAMP)
	@TEST_DEVICE=standin $(PYTEST_ENV) $(BIN)/python $(PYTEST) -m 'not release' tests/gpu $(ARGS)

# Compiles the simulated device, which the first test would otherwise do.
standin: $(STAMP)
	@$(BIN)/python -m benchmarks.harness.standin true

.make/trainers-%/.installed: $(STAMP) requirements/%.lock scripts/integrations_environment.py
	@$(BIN)/python scripts/integrations_environment.py --venv $(@D) --layer $*
	@touch $@

# Each layer gets a new wheel of this tree, which the programs that the tests start then import.
.PHONY: trainer-environments jax-environment test-trainers test-jax
trainer-environments: $(patsubst %,.make/trainers-%/.installed,integrations torchtitan engines ray litgpt)
jax-environment: .make/trainers-jax/.installed
trainer-environments jax-environment:
	@rm -rf .make/wheel
	@$(BIN)/python -m build --no-isolation --outdir .make/wheel > .make/wheel.log
	@for layer in $(^D); do \
		"$$layer/bin/python" -m pip install -qq --no-deps --force-reinstall .make/wheel/*.whl; done

test-trainers: trainer-environments
	@$(PYTEST_ENV) .make/trainers-integrations/bin/python $(PYTEST) -n 0 \
		$(addprefix tests/trainers/test_,accelerate.py nanogpt.py sentence_transformers.py trl.py) $(ARGS)
	@$(PYTEST_ENV) .make/trainers-litgpt/bin/python $(PYTEST) -n 0 tests/trainers/test_litgpt.py $(ARGS)
	@$(PYTEST_ENV) .make/trainers-torchtitan/bin/python $(PYTEST) -n 0 \
		tests/trainers/test_torchtitan.py $(ARGS)
	@$(PYTEST_ENV) .make/trainers-engines/bin/python $(PYTEST) -n 0 \
		$(addprefix tests/trainers/test_,deepspeed.py megatron.py engines_on_device.py) $(ARGS)
	@$(PYTEST_ENV) .make/trainers-ray/bin/python $(PYTEST) -n 0 \
		tests/trainers/test_ray.py tests/trainers/test_scheduler_manifests.py $(ARGS)

# Four host devices stand in for accelerators. The cache saves each learner most of its start.
test-jax: export JAX_COMPILATION_CACHE_DIR := $(CURDIR)/.make/trainers-jax/compiled
test-jax: jax-environment
	@JAX_PLATFORMS=cpu JAX_NUM_CPU_DEVICES=4 $(PYTEST_ENV) .make/trainers-jax/bin/python $(PYTEST) -n 0 \
		$(addprefix tests/trainers/test_,jax.py jax_state.py jax_fleets.py) \
		tests/compatibility/test_released_surface.py $(ARGS)

# The scripts run pytest with $PYTHON. A value that the user gives to make must not reach them: it
# names the Python that .venv is made from, which has none of the packages.
IN_VENV := PYTHON='$(CURDIR)/$(BIN)/python'

.PHONY: test-services
test-services: $(STAMP)
	@$(IN_VENV) scripts/service-tests.sh $(ARGS)

# At least one file for each dependency, and one real fleet.
BOUNDS_TESTS := \
	$(addprefix tests/shared/,codecs/test_codecs.py config/test_cli.py rpc/test_channel.py \
		security/test_security.py test_health.py values/test_versions.py) \
	$(addprefix tests/synchronizer/,membership http/test_metrics.py http/test_status_page.py \
		rpc/test_tls_server.py node/test_process.py) \
	$(addprefix tests/learner/,monitoring/test_metrics.py published/test_export.py train/test_sources.py \
		train/test_tokenizer.py transport/test_dead_connections.py transport/test_tls.py) \
	$(addprefix tests/fleet/,chaos/docker/test_injector.py chaos/kubernetes/test_injector.py \
		commands/test_certs.py commands/test_vision.py report/test_plots.py view/test_view.py) \
	tests/fleet/commands/test_cli.py::test_run_help_all_shows_every_flag_once \
	tests/integration/test_fleet_single.py
BOUNDS_EXTRAS := $(addprefix tests/extras/test_extras_,callbacks.py export.py low_bit.py schedules.py state.py \
	examples.py::test_an_example_needs_no_arguments examples.py::test_both_trackers_get_the_curves)
# Libraries warn about each other's versions, and Python about their syntax, which is not a failure of ours.
BOUNDS_PYTEST := $(PYTEST) -m 'not release' \
	$(addprefix -W ignore::,DeprecationWarning SyntaxWarning UserWarning)

.PHONY: test-lowest test-newest
test-lowest test-newest: test-%: $(STAMP)
	@$(BIN)/python scripts/bounds_environment.py $* --venv .make/$*
	@$(PYTEST_ENV) .make/$*/bin/python $(BOUNDS_PYTEST) $(BOUNDS_TESTS) $(ARGS)
	@$(BIN)/python scripts/bounds_environment.py $* --venv .make/$* --integrations
	@$(PYTEST_ENV) .make/$*/bin/python $(BOUNDS_PYTEST) $(BOUNDS_EXTRAS) $(ARGS)

# conda-forge supplies each Python. The rest is installed as for a user's own torch.
PYTHON_lowest-torch := 3.14
TORCH_lowest-torch := torch==2.10.*
PYTHON_newest-python := 3.15
TORCH_newest-python := torch
# A fleet of the shipped trainer, an island, and a script whose loader's workers get SIGTERM.
VERSION_FLEETS := tests/integration/test_fleet_single.py tests/gpu/test_training.py \
	tests/learner/services/test_loader_workers.py tests/learner/test_ordinary_scripts.py \
	-k 'one_learner_is_a_fleet or (every_copy and fsdp2 and not tp) or forkserver'

.PHONY: test-lowest-torch test-newest-python
test-lowest-torch test-newest-python: test-%:
	@command -v micromamba >/dev/null || { echo 'error: $@ needs micromamba on the PATH' >&2; exit 69; }
	@rm -rf .make/$*
	@micromamba create --yes --quiet --prefix '$(CURDIR)/.make/$*/conda' \
		--override-channels --channel conda-forge python=$(PYTHON_$*) pip
	@.make/$*/conda/bin/python -m pip install -qq --no-compile '$(TORCH_$*)'
	@PYTHON='$(CURDIR)/.make/$*/conda/bin/python' scripts/setup.sh --venv .make/$*/venv --torch existing
	@$(PYTEST_ENV) .make/$*/venv/bin/python $(PYTEST) -n 3 --tier=fast $(ARGS)
	@TEST_DEVICE=cpu $(PYTEST_ENV) .make/$*/venv/bin/python $(PYTEST) --fresh-processes $(VERSION_FLEETS) $(ARGS)

# The parts run in sequence, even with -j, because each needs the whole machine. A failure does not
# stop later parts, so one long run shows every failure.
.PHONY: test-release
test-release:
	@failed=; for part in $(RELEASE_PARTS); do \
		$(MAKE) --no-print-directory "$$part" ARGS= KUBECONFIG= || failed+=" $$part"; done; \
	if [[ -n $$failed ]]; then echo "error: these parts failed:$$failed" >&2; exit 1; fi

.PHONY: images
images:
	@scripts/build-images.sh

.PHONY: test-containers
test-containers: $(STAMP)
	@$(IN_VENV) scripts/container-tests.sh $(ARGS)

.PHONY: test-k8s
test-k8s: $(STAMP)
	@KUBECONFIG='$(KUBECONFIG)' IMAGE='$(IMAGE)' REDIS_IMAGE='$(REDIS_IMAGE)' TEST_NAMESPACE='$(TEST_NAMESPACE)' \
		$(IN_VENV) scripts/k8s-tests.sh $(ARGS)

.PHONY: test-slurm
test-slurm: $(STAMP)
	@$(IN_VENV) scripts/slurm-tests.sh $(ARGS)

.PHONY: lint
lint: $(STAMP)
	@$(BIN)/ruff check --quiet .
	@$(BIN)/ruff format --quiet --check .
	@$(BIN)/mypy --no-error-summary
	@$(BIN)/lint-imports --no-cache --no-logo
	@$(BIN)/buf lint protos
	@$(BIN)/buf format --diff --exit-code protos
	@for image in protos/released/*.binpb; do $(BIN)/buf breaking protos --against "$$image"; done

.PHONY: audit
audit: $(STAMP)
	@$(BIN)/python scripts/audit.py $(ARGS)

# Shipped scenarios on fleets of processes, in their short form, one after the other.
.PHONY: chaos
chaos: $(STAMP)
	@PATH="$(CURDIR)/$(BIN):$$PATH" $(BIN)/diloco chaos run all --short $(ARGS)

# The short form of proof-storm.
.PHONY: storm
storm: $(STAMP)
	@$(BIN)/python -u -m benchmarks.proofs.storm --seconds 60 --pace 0.1 --plays 3 --no-write $(ARGS)

$(DOCS_LAYER)/.installed: $(STAMP) requirements/docs.lock scripts/integrations_environment.py
	@$(BIN)/python scripts/integrations_environment.py --venv $(DOCS_LAYER) --layer docs
	@touch $@

.PHONY: docs
docs: $(DOCS_LAYER)/.installed
	@$(BIN)/python scripts/write_docs.py
	@NO_MKDOCS_2_WARNING=1 $(DOCS_LAYER)/bin/python -m mkdocs build
	@echo 'To read and search it: python3 -m http.server --bind 127.0.0.1 --directory artifacts/site'

.PHONY: manifests
manifests: $(STAMP)
	@$(BIN)/python scripts/write_manifests.py

# The short form of proof-fuzz; a shorter one is among the tests.
.PHONY: fuzz
fuzz: $(STAMP)
	@$(BIN)/python -u -m tests.simulation.fuzz_campaign --messages 20000 $(ARGS)

# The short form of proof-load.
.PHONY: load
load: $(STAMP)
	@$(BIN)/python -u -m benchmarks.proofs.load --seconds 60 --no-write $(ARGS)

.PHONY: environment
environment: $(STAMP)

.PHONY: protos
protos: $(STAMP)
	@$(BIN)/buf format --write protos
	@PATH="$(CURDIR)/$(BIN):$$PATH" $(BIN)/python -m grpc_tools.protoc -I protos \
		--python_out=. --grpc_python_out=. --mypy_out=. --mypy_grpc_out=. $(PROTOS)

# Records the protobuf messages of a release. `make lint` rejects changes that break them.
.PHONY: released-protos
released-protos: $(STAMP)
	@$(BIN)/buf build protos --exclude-source-info --output "protos/released/$$( \
		$(BIN)/python -c 'from decoupled_diloco.protocol import PROTOCOL_VERSION as v; print(v)').binpb"

PROOF_NEEDS := $(STAMP)
PROOF_BIN := $(BIN)
proof-scripts proof-pretraining: PROOF_NEEDS := $(LAYER)/.installed
proof-scripts proof-pretraining: PROOF_BIN := $(LAYER)/bin
proof-%: FORCE
	@if [[ -z "$(filter $*,$(PROOFS))" ]]; then \
		echo "error: no proof is called $*; there are: $(or $(PROOFS),none yet)" >&2; exit 64; fi
	@$(MAKE) --silent --no-print-directory $(PROOF_NEEDS)
	@{ $(BIN)/python -m benchmarks.harness.provenance; \
		$(PROOF_BIN)/python -u -m $(or $(PROOF_$*),benchmarks.proofs.$(subst -,_,$*)) $(ARGS); } \
		| tee benchmarks/proofs/$*$(if $(filter --shards,$(ARGS)),-shards).txt

paper-%: FORCE
	@if [[ -z "$(filter $*,$(EXPERIMENTS))" ]]; then \
		echo "error: no experiment is called $*; there are: $(EXPERIMENTS)" >&2; exit 64; fi
	@$(MAKE) --silent --no-print-directory $(STAMP)
	@OMP_NUM_THREADS=1 $(BIN)/python -u -m benchmarks.paper.$(subst -,_,$*) $(ARGS)

.PHONY: quality
quality: $(STAMP)
	@OMP_NUM_THREADS=1 $(BIN)/python -u -m benchmarks.quality $(ARGS)

# These run in sequence, even with -j, because each needs the whole machine.
.PHONY: bench
bench:
	@for name in $(BENCHMARKS); do $(MAKE) --no-print-directory "bench-$$name"; done

# Unlike the trainers' layer, this one never gets a wheel, so it runs the code of this tree.
.make/engines/.installed: $(STAMP) requirements/engines.lock scripts/integrations_environment.py
	@$(BIN)/python scripts/integrations_environment.py --venv $(@D) --layer engines
	@touch $@

bench-island: .make/engines/.installed

bench-%: FORCE
	@if [[ -z "$(filter $*,$(BENCHMARKS))" ]]; then \
		echo "error: no benchmark is called $*; there are: $(BENCHMARKS)" >&2; exit 64; fi
	@$(MAKE) --silent --no-print-directory $(STAMP)
	@OMP_NUM_THREADS=1 $(BIN)/python -u -m benchmarks.speed.$* $(ARGS)

.PHONY: peers
peers: $(STAMP)
	@$(BIN)/python -u -m benchmarks.peers.environments $(ARGS)

.PHONY: FORCE
FORCE:

.PHONY: lock
lock:
	@rm -rf .make/lock && mkdir -p .make
	@"$$(scripts/setup.sh --print-python)" -m venv .make/lock
	@.make/lock/bin/pip install -qq packaging
	@.make/lock/bin/python scripts/write_lock.py --wanted > .make/wanted.txt
	@grep '^torch==' requirements.lock >> .make/wanted.txt
	@.make/lock/bin/pip install -qq --requirement .make/wanted.txt
	@.make/lock/bin/python scripts/write_lock.py
	@rm -rf .make/lock .make/wanted.txt
	@$(MAKE) --no-print-directory lock-integrations

.PHONY: lock-integrations
lock-integrations: $(STAMP)
	@$(BIN)/python scripts/integrations_environment.py --venv $(LAYER) --lock
	@$(BIN)/python scripts/integrations_environment.py --venv .make/lock-torchtitan --layer torchtitan --lock
	@$(BIN)/python scripts/integrations_environment.py --venv .make/lock-engines --layer engines --lock
	@$(BIN)/python scripts/integrations_environment.py --venv .make/lock-ray --layer ray --lock
	@$(BIN)/python scripts/integrations_environment.py --venv .make/lock-jax --layer jax --lock
	@$(BIN)/python scripts/integrations_environment.py --venv .make/lock-litgpt --layer litgpt --lock
	@$(BIN)/python scripts/integrations_environment.py --venv $(DOCS_LAYER) --layer docs --lock

.PHONY: clean
clean:
	@rm -rf $(VENV) $(LAYER) .peers .make artifacts build dist *.egg-info .coverage .hypothesis .mypy_cache .pytest_cache .ruff_cache
	@find . -name __pycache__ -type d -not -path './runs/*' -prune -exec rm -rf {} +
