# Development commands. `make` lists them, and each target sets up what it needs.

# The version in .python-version, if it is installed. ONNX Runtime (examples/search) has no build for a later one yet.
PYTHON ?= $(firstword $(shell command -v python$$(cat .python-version)) python3)
# Extra arguments for pytest or a benchmark: make test ARGS="-k delay"
ARGS ?=
# Time limit of the demo: make demo FOR=20s. Scenes that do not fit are skipped.
FOR ?=
# Base image of the container images: make image BASE_IMAGE=python:3.15-slim
BASE_IMAGE ?= $(shell cat sidecar/base.lock)
# Extra options for `docker build`: make image BUILD="--network host"
BUILD ?=

# Creates .venv, and defines $(bin), the package sets and the need-* and try-* prerequisites.
include scripts/setup.mk

pytest := $(bin)/python -m pytest
# Precedes every command that starts real servers, and waits until no other is running on this machine.
alone := $(bin)/python -m scripts.run_alone
# Fails on a broken link or anchor.
build-site := $(bin)/zensical build --clean --strict

# Keep bytecode caching on: without it, every test subprocess recompiles the package.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: help setup demo demo-search demo-kubernetes check format clean
.PHONY: test test-slow test-all test-kubernetes test-upgrade test-lowest soak compat conformance migration bench
.PHONY: generate screenshots docs docs-serve lock pin image push release

##@ Development

help:
	@awk -F ':.*## ' '/^##@ / { printf "%s\n", substr($$0, 5) } /^[a-z0-9-]+:.*## / { printf "  make %-16s %s\n", $$1, $$2 }' Makefile
	@echo "docs/internals/development.md lists the suites and the less common targets."

demo: $(demo-packages)  ## Show what meshq does, in four scenes: FOR=20s
	@exec $(bin)/python examples/demo/demo.py $(if $(FOR),--for "$(FOR)")

# The model is downloaded first, so that scaling from zero does not wait for Hugging Face.
demo-search: $(demo-packages) .venv/search  ## Run the document search at http://localhost:8000
	@echo "make: loading the model (the first run downloads 90 MB)"
	@PYTHONPATH=.venv/search $(bin)/python examples/search/model.py
	@PATH="$(CURDIR)/$(bin):$$PATH" HF_HUB_OFFLINE=1 PYTHONPATH="$(CURDIR)/.venv/search" exec meshq dev examples/search/mesh.yaml

# The script reads its other variables from the environment. examples/shop/README.md describes them.
demo-kubernetes: $(test-packages) need-helm  ## Run the example shop on the cluster of KUBECONFIG
	@PATH="$(CURDIR)/$(bin):$$PATH" BASE_IMAGE="$(BASE_IMAGE)" scripts/demo-kubernetes.sh

setup: $(check-packages) try-helm  ## Create the development environment in .venv

# `make test` does not repeat this test.
static-checks := tests/unit/repo/test_pages.py::test_generated_files_are_up_to_date
check: $(check-packages)  ## Check lint, formatting, types, import rules and the docs
	@$(bin)/lint-imports --no-cache --no-logo
	@$(bin)/ruff check .
	@$(bin)/ruff format --check .
	@$(bin)/mypy
	@$(pytest) -q $(static-checks) tests/unit/typing
	@$(build-site)

format: $(check-packages)  ## Apply ruff's fixes and format the code
	@$(bin)/ruff check --fix .
	@$(bin)/ruff format .

clean:  ## Remove .venv, caches and build output
	rm -rf .venv .meshq .hypothesis .pytest_cache .mypy_cache .ruff_cache .cache build dist
	find . -name __pycache__ -prune -exec rm -rf {} +

##@ Test and measure

# $(call workers,N): run test files in parallel, in JOBS or else N processes.
workers = -n $(or $(JOBS),$(1)) --dist loadfile --no-loadscope-reorder
durations := --durations=15 --durations-min=0.5
# The mark `slow` divides the main suite between the next two targets. The slowest directories come first.
main-suite = --one-rabbitmq $(addprefix tests/,simulation fault e2e contract unit) \
	$(addprefix --deselect=,$(static-checks))

# One more than the cores, because some tests wait. Each worker collects every test, so more than eight gain little.
fast-workers = $(shell $(PYTHON) -c 'import os; print(min(os.cpu_count() + 1, 8))')

test: $(test-packages)  ## Run the fast tests, and smoke tests on RabbitMQ and Redis
	@$(prepare) optional-servers
	@$(alone) $(pytest) -q $(call workers,$(fast-workers)) $(main-suite) -m "not slow" $(ARGS)

# Many of these tests wait for servers, so they use more workers than a small machine has cores.
test-slow: need-test-tools  ## Run the rest of the main suite, as CI does
	@$(alone) $(pytest) $(call workers,4) $(durations) $(main-suite) -m slow $(ARGS)

# Run the fast tests with the lowest versions that pyproject.toml allows.
test-lowest: $(test-packages) build/lowest/.installed
	@$(prepare) optional-servers
	@$(alone) build/lowest/bin/python -m pytest -q $(call workers,$(fast-workers)) $(main-suite) -m "not slow" $(ARGS)

# $(call check-suite,NAMES): stop unless every word of SUITE is one of the names.
check-suite = $(if $(filter-out $(1),$(SUITE)),$(error unknown SUITE "$(SUITE)"; choose from: $(1)))

# tests/conftest.py assigns each extended test to one part. A part that fails does not stop the others.
test-suites := contract e2e apps capture faults broker-faults peers browser docker kubernetes
test-all:  ## Run the extended suite, or a part: SUITE=faults
	@$(call check-suite,$(test-suites)) status=0; summary=; \
	for suite in $(or $(SUITE),$(test-suites)); do \
		start=$$(date +%s); result=passed; $(MAKE) --silent test-all-$$suite || { result=FAILED; status=1; }; \
		summary="$$summary$$suite: $$result in $$(($$(date +%s) - start)) s\n"; \
	done; printf "\n$$summary"; exit $$status

long-pytest = $(long-environment) $(alone) $(pytest)
# $(call run-suite,OPTIONS). pytest exits with 5 if ARGS or a missing server leaves no test.
run-suite = $(long-pytest) --suite $(@:test-all-%=%) $(durations) $(1) $(ARGS) || test $$? = 5

$(addprefix test-all-,$(test-suites)): need-all-test-tools

test-all-contract: try-seaweedfs
	@$(call run-suite,$(call workers,4) --one-rabbitmq tests/contract)

test-all-e2e: try-seaweedfs try-postgresql need-h2spec need-grpc-suites .venv/mcp build/tools/oasdiff build/migration/celery
	@$(call run-suite,$(call workers,3) --one-rabbitmq)

test-all-apps: try-llama
	@$(call run-suite,$(call workers,3) --one-rabbitmq tests/e2e/apps)

test-all-capture: try-seaweedfs
	@$(prepare) etcd etcdctl rclone clang bpftool libbpf-dev
	@$(call run-suite,tests/capture)

test-all-faults:
	@$(call run-suite,$(call workers,3) --one-rabbitmq tests/fault)

# The chaos test measures waiting times, so it must not share the processors with a second cluster.
test-all-broker-faults:
	@status=0; \
	$(call run-suite,$(call workers,2) tests/fault --ignore tests/fault/chaos/test_chaos.py) || status=1; \
	$(call run-suite,tests/fault/chaos/test_chaos.py) || status=1; \
	exit $$status

test-all-peers:
	@$(call run-suite,$(call workers,3) --one-rabbitmq tests/fault)

# Do not run this beside the docker part: starting or stopping a container changes the machine's addresses, and Chromium
# then drops its requests, even to localhost (ERR_NETWORK_CHANGED).
test-all-browser: need-browser .venv/search
	@$(call run-suite,$(call workers,2) tests/e2e)

test-all-docker: try-compose
	@$(prepare) docker-registry
	@$(call run-suite,$(call workers,2))

test-all-kubernetes: try-kubernetes
	@$(call run-suite,$(call workers,2))

soak-tests.backlog := tests/fault/jobs/soak_backlog.py
soak-tests.chaos := tests/fault/chaos/test_chaos.py
soak-tests.crash := tests/fault/calls/test_crashing_url.py
soak-tests.hostile := tests/fault/attacks/test_hostile.py tests/capture/test_hostile_clients.py
soak-tests.limits := tests/fault/jobs/soak_rate.py
soak-tests.operations := tests/fault/calls/test_operations.py
soak-tests.outage := tests/fault/calls/gateway_outage.py
soak:  ## Run a soak test: SUITE=chaos SECONDS=600 SEED=7
	@$(call check-suite,backlog chaos crash hostile limits operations outage simulation) $(MAKE) --silent $(addprefix soak-,$(or $(SUITE),chaos))

# It needs no servers, but would starve those of another suite.
soak-simulation: $(test-packages)
	@$(alone) $(bin)/python -m tests.simulation $(SEED) --count=$(or $(SEEDS),1000) $(addprefix --jobs=,$(JOBS)) $(ARGS)

soak-%: need-all-test-tools
	@SOAK_SECONDS=$(or $(SECONDS),$(if $(filter outage,$*),60,600)) SOAK_SEED=$(SEED) $(long-pytest) -s $(soak-tests.$*) $(ARGS)

# The tests read these variables from the environment. tests/cluster/README.md describes them.
test-kubernetes: $(test-packages)  ## Run the destructive tests on the cluster of KUBECONFIG
	@$(alone) $(pytest) tests/cluster $(ARGS)

# Every later release must open the data that this commit has stored.
first-release := ab8e6b79bdf144fad07a5f702a4d658104548a1b
upgrade-from = $(or $(FROM),$(first-release))
upgrade-tests = $(addprefix tests/fault/upgrade/,$(subst -,_,$(or $(SUITE),stored-data rolling)))
test-upgrade:  ## Test an upgrade from the first release, or from FROM=v0.1.0
	@$(call check-suite,stored-data rolling) commit=$$(git rev-parse --quiet --verify "$(upgrade-from)^{commit}") || { \
		if [ "$$(git rev-parse --is-shallow-repository)" = true ]; then \
			echo 'make: this shallow clone lacks the revision "$(upgrade-from)"; run: git fetch --unshallow --tags'; \
		else echo 'make: "$(upgrade-from)" is not a git revision here; name one: make test-upgrade FROM=v0.1.0'; \
		fi >&2; exit 1; }; \
	$(MAKE) --silent need-servers build/upgrade/$$commit/.installed && \
	UPGRADE_FROM_VENV="$(CURDIR)/build/upgrade/$$commit" $(alone) $(pytest) -s $(upgrade-tests) $(ARGS)

# Compare real HTTP clients and servers with and without the mesh.
compat: $(all-packages) need-servers need-node
	@$(alone) $(bin)/python -m tests.third_party.compat $(ARGS)

conformance: $(test-packages) need-kubernetes  ## Run the Gateway API conformance suite (Go, root)
	@$(alone) $(bin)/python -m tests.third_party.conformance $(ARGS)

# Migrate apps from five AMQP libraries to sidecars under load (needs Go, Maven and npm).
migration: need-bench-servers $(addprefix build/migration/,celery node_modules shop java/shop-1.jar)
	@$(servers-path) MESHQ_TEST_SERVERS=installed $(alone) $(bin)/python -m tests.third_party.migration $(ARGS)

# Each suite and its prerequisites. docs/reference/benchmarks.md describes them.
bench.messaging := build/bench/.installed build/bullmq/node_modules build/moleculer/node_modules build/peers need-bench-servers need-nginx
bench.features := build/bench/.installed need-bench-servers
bench.overload := build/bench/.installed need-bench-servers need-nginx
bench.backlog := build/bench/.installed build/peers need-bench-servers
bench.streams := build/bench/.installed need-bench-servers
bench.bodies := $(test-packages) need-seaweedfs need-bench-servers
bench.waits := $(test-packages) need-bench-servers
bench.batching := $(test-packages) .venv/search
bench.scaling := $(all-packages)
$(foreach suite,control failover idle jobs registry replication,$(eval bench.$(suite) := need-bench-servers))
bench-suites := $(sort $(patsubst bench.%,%,$(filter bench.%,$(.VARIABLES))))

# AGAINST=v0.1.0 adds the meshq cases of that git revision to the same rounds.
against = $(if $(AGAINST),build/revisions/$(or $(shell git rev-parse --quiet --verify --short=8 "$(AGAINST)^{commit}"),\
	$(error AGAINST="$(AGAINST)" is not a git revision here)))

bench: $(bench.$(or $(SUITE),messaging)) $(addsuffix /.installed,$(against))  ## Run a benchmark: SUITE=name ARGS=--help
	@$(call check-suite,$(bench-suites)) $(servers-path) MESHQ_TEST_SERVERS=installed $(alone) $(if $(filter build/bench/%,$^),build/bench/bin,$(bin))/python \
		-m benchmarks$(addprefix .,$(filter-out messaging,$(SUITE))) $(addprefix --against=,$(against)) $(ARGS)

##@ Generate and release

generate: $(test-packages)  ## Update every generated file: CRDs, schemas, reference pages
	@$(bin)/python -m scripts.gen_definitions
	@$(bin)/python -m scripts.gen_crds
	@$(bin)/python -m grpc_tools.protoc -I meshq/scaling/keda_proto --python_out=meshq/scaling/keda_proto \
		--pyi_out=meshq/scaling/keda_proto externalscaler.proto
	@$(bin)/python -m scripts.docs

# Capture the screenshots of the dashboard and the demo in docs/images/.
screenshots: $(all-packages) need-node need-browser
	@$(bin)/python -m scripts.docs.screenshots
	@PYTHONPATH=examples/demo $(bin)/python -m scripts.docs.demo_screenshot

docs: $(check-packages) generate  ## Do the same, and build the documentation site
	@$(build-site)

# Preview the documentation site at http://localhost:8000.
docs-serve: docs
	@$(bin)/zensical serve $(ARGS)

# One lock file serves every platform and Python 3.14 or later. It keeps extras, which pip requires with hashes, and omits
# the index URL, so that pip uses the one configured locally.
compile = UV_CUSTOM_COMPILE_COMMAND="make lock" $(uv) pip compile --quiet --universal --python-version 3.14 \
	--no-strip-extras --generate-hashes --no-emit-index-url --no-emit-find-links

lock: .venv/.locked  ## Update the dependency lock files
	@$(compile) --upgrade --extra cli --group dev pyproject.toml -o requirements.lock
	@$(compile) --constraint requirements.lock --extra tracing pyproject.toml -o sidecar/requirements.lock
	@$(compile) --constraint requirements.lock --extra servers pyproject.toml -o sidecar/meshq.lock
	@$(compile) --upgrade --constraint requirements.lock examples/search/requirements.in -o examples/search/requirements.lock
	@$(compile) --upgrade --group mcp -o tests/support/mcp.lock
	@$(compile) --upgrade --group llm -o tests/support/llm.lock
	@$(compile) --upgrade --group celery -o $(shop)/celery.lock
	@$(compile) --upgrade --group peers -o benchmarks/peers.lock
	@printf 'hatchling\n' | $(compile) --constraint requirements.lock - -o sidecar/build.lock
	@printf 'cyclonedx-bom\n' | $(compile) --constraint requirements.lock - -o sidecar/sbom.lock

# Update the base image's digest, and the bundled servers to their newest patch releases.
pin: $(test-packages)
	@$(bin)/python -m scripts.pin_images
	@$(MAKE) --no-print-directory generate

version = $(shell sed -n 's/^__version__ = "\(.*\)"/\1/p' meshq/__init__.py)
sidecar-build = $(BUILD) -f sidecar/Dockerfile --build-arg PYTHON=$(BASE_IMAGE)
meshq-build = $(sidecar-build) --build-arg LOCK=meshq.lock --target meshq

image:  ## Build the container images for this machine
	@docker build $(sidecar-build) -t meshq-sidecar:$(version) .
	@docker build $(meshq-build) -t meshq:$(version) .

# The script reads ARCHITECTURES from the environment. After a failure, the previous values remain.
push:  ## Push amd64 and arm64 images: IMAGE_REPOSITORY=name
	$(if $(IMAGE_REPOSITORY),,$(error name the repository: make push IMAGE_REPOSITORY=registry.example.com/platform))
	@sidecar=$$(scripts/push_image.sh $(IMAGE_REPOSITORY:/=)/meshq-sidecar:$(version) $(sidecar-build) .) && \
	meshq=$$(scripts/push_image.sh $(IMAGE_REPOSITORY:/=)/meshq:$(version) $(meshq-build) .) && \
	echo "make: install with these Helm values, which are also in image-values.yaml:" >&2 && \
	printf 'image: %s\nsidecarImage: %s\n' "$$meshq" "$$sidecar" | tee image-values.yaml

release: $(test-packages)  ## Build the release artifacts and SBOMs in dist/
	@$(bin)/python -m scripts.release
