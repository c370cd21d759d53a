# Development commands. `make` lists them, and each target sets up what it needs.

PYTHON ?= python3
# Extra arguments for pytest or a benchmark: make test ARGS="-k delay"
ARGS ?=
# Time limit of the demo: make demo FOR=20s. Scenes that do not fit are skipped.
FOR ?=
# Base image of the container images: make image BASE_IMAGE=python:3.13-slim
BASE_IMAGE ?= $(shell cat sidecar/base.lock)
# Extra options for `docker build`: make image BUILD="--network host"
BUILD ?=

bin := .venv/bin
# Each target installs only the Python packages that it needs into .venv. Each of these sets includes the one before.
demo-packages := .venv/.installed-build
test-packages := .venv/.installed-test
check-packages := .venv/.installed-check
all-packages := .venv/.installed-dev
uv := $(bin)/python -m scripts.run_uv
pytest := $(bin)/python -m pytest
# Fails on a broken link or anchor.
build-site := $(bin)/zensical build --clean --strict

# Keep bytecode caching on: without it, every test subprocess recompiles the package.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: help setup demo demo-kubernetes check format clean
.PHONY: test test-all test-kubernetes unit test-python-versions soak compat conformance migration
.PHONY: bench
.PHONY: definitions screenshots docs docs-serve stats proto lock pin image release
.PHONY: need-python need-servers need-test-tools need-all-test-tools need-node need-nginx need-browser need-kubernetes need-seaweedfs need-postgresql need-h2spec need-keda need-helm need-compose

##@ Development

help:
	@awk -F ':.*## ' '/^##@ / { printf "%s\n", substr($$0, 5) } /^[a-z0-9-]+:.*## / { printf "  make %-16s %s\n", $$1, $$2 }' Makefile
	@echo "docs/internals/contributing.md lists the suites and the less common targets."

demo: $(demo-packages)  ## Show what meshq does, in four scenes: FOR=20s
	@exec $(bin)/python examples/demo/demo.py $(if $(FOR),--for "$(FOR)")

# The script reads its other variables from the environment. examples/shop/README.md describes them.
demo-kubernetes: $(test-packages) need-helm  ## Run the example shop on the cluster of KUBECONFIG
	@PATH="$(CURDIR)/$(bin):$$PATH" BASE_IMAGE="$(BASE_IMAGE)" scripts/demo-kubernetes.sh

setup: $(check-packages) try-helm  ## Create the development environment in .venv

# `make test` does not repeat these.
static-checks := tests/repo/test_layering.py tests/repo/test_pages.py::test_generated_files_are_up_to_date
check: $(check-packages)  ## Check lint, formatting, types, layering and the docs
	@$(bin)/ruff check .
	@$(bin)/ruff format --check .
	@$(bin)/mypy
	@$(pytest) -q $(static-checks) tests/typing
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
# The workers share one RabbitMQ. The slowest directories come first.
main-suite = $(call workers,4) --one-rabbitmq $(durations) tests/simulation tests/fault tests/e2e tests/contract tests/property

test: $(test-packages) need-test-tools  ## Run the main test suite (starts RabbitMQ and Redis)
	@$(pytest) $(main-suite) tests/repo tests/unit $(addprefix --deselect=,$(static-checks)) $(ARGS)

# $(call check-suite,NAMES): stop unless every word of SUITE is one of the names.
check-suite = $(if $(filter-out $(1),$(SUITE)),$(error unknown SUITE "$(SUITE)"; choose from: $(1)))

# tests/conftest.py assigns each extended test to one part. A part that fails does not stop the others.
test-suites := contract e2e capture faults broker-faults browser docker kubernetes
test-all:  ## Run the extended suite, or a part: SUITE=faults
	@$(call check-suite,$(test-suites)) status=0; summary=; \
	for suite in $(or $(SUITE),$(test-suites)); do \
		start=$$(date +%s); result=passed; $(MAKE) --silent test-all-$$suite || { result=FAILED; status=1; }; \
		summary="$$summary$$suite: $$result in $$(($$(date +%s) - start)) s\n"; \
	done; printf "\n$$summary"; exit $$status

# The extended suite runs the pinned server versions from conda-forge if it can. With SERVERS= it uses those on the PATH.
pinned-version = $(shell sed -n 's/^ *image: $(1):\([0-9.]*\).*/\1/p' broker-config/compose.yaml)
SERVERS ?= $(if $(shell command -v micromamba 2>/dev/null),rabbitmq-server=$(call pinned-version,rabbitmq) redis-server=$(call pinned-version,redis))
servers := $(if $(SERVERS),$(CURDIR)/.venv/servers-$(firstword $(shell echo '$(SERVERS)' | cksum)))
long-environment = $(if $(servers),PATH="$(servers)/bin:$$PATH") MESHQ_TEST_LONG=1
long-pytest = $(long-environment) $(pytest)
# $(call run-suite,OPTIONS). pytest exits with 5 if ARGS or a missing server leaves no test.
run-suite = $(long-pytest) --suite $(@:test-all-%=%) $(durations) $(1) $(ARGS) || test $$? = 5

$(addprefix test-all-,$(test-suites)): need-all-test-tools

test-all-contract: try-seaweedfs
	@$(call run-suite,$(call workers,4) --one-rabbitmq tests/contract)

test-all-e2e: try-seaweedfs try-postgresql need-h2spec need-grpc-suites .venv/mcp build/tools/oasdiff
	@$(call run-suite,$(call workers,3) --one-rabbitmq)

test-all-capture: try-seaweedfs
	@$(prepare) etcd etcdctl rclone
	@$(call run-suite,tests/capture)

test-all-faults:
	@$(call run-suite,$(call workers,3) --one-rabbitmq tests/fault)

test-all-broker-faults:
	@$(call run-suite,$(call workers,2) tests/fault)

# Do not run this beside the docker part: starting or stopping a container changes the machine's addresses, and Chromium
# then drops its requests, even to localhost (ERR_NETWORK_CHANGED).
test-all-browser: need-browser
	@$(call run-suite,$(call workers,2) tests/e2e)

test-all-docker: try-compose
	@$(call run-suite,$(call workers,2))

test-all-kubernetes: try-kubernetes
	@$(call run-suite,$(call workers,2))

soak-tests.chaos := test_chaos.py
soak-tests.crash := test_crashing_url.py
soak-tests.hostile := test_hostile.py
soak-tests.limits := job_rate.py
soak-tests.operations := test_operations.py
soak-tests.outage := gateway_outage.py
soak:  ## Run a soak test: SUITE=chaos SECONDS=600 SEED=7
	@$(call check-suite,chaos crash hostile limits operations outage simulation) $(MAKE) --silent $(addprefix soak-,$(or $(SUITE),chaos))

soak-simulation: $(test-packages)
	@$(bin)/python -m tests.simulation $(SEED) --count=$(or $(SEEDS),1000) $(addprefix --jobs=,$(JOBS)) $(ARGS)

soak-%: need-all-test-tools
	@SOAK_SECONDS=$(or $(SECONDS),$(if $(filter outage,$*),60,600)) SOAK_SEED=$(SEED) $(long-pytest) -s tests/fault/$(soak-tests.$*) $(ARGS)

# The tests read these variables from the environment. CONTRIBUTING.md describes them.
test-kubernetes: $(test-packages)  ## Run the destructive tests on the cluster of KUBECONFIG
	@$(pytest) tests/cluster $(ARGS)

# Run the tests that need no servers.
unit: $(test-packages)
	@$(prepare) node
	@$(pytest) -m "not rabbitmq and not redis and not docker and not kubernetes" tests/unit tests/property tests/simulation tests/repo $(ARGS)

# uv finds or downloads each Python version.
# Run the SDK tests on other Python versions: VERSIONS="3.12 3.13 3.14".
test-python-versions: .venv/.locked
	@set -e; for version in $(or $(VERSIONS),3.12 3.13 3.14); do \
		python=.venv/pythons/$$version; echo "make: Python $$version"; \
		$(uv) venv --quiet --clear --python $$version $$python; \
		$(call install,$$python,test,cli) || exit 1; \
		$$python/bin/python -m pytest -q tests/unit/sdk tests/typing tests/e2e/sdk/test_examples.py $(ARGS); \
	done

# Compare real HTTP clients and servers with and without the mesh.
compat: $(all-packages) need-servers need-node
	@$(bin)/python -m tests.compat $(ARGS)

conformance: $(test-packages) need-kubernetes  ## Run the Gateway API conformance suite (Go, root)
	@$(bin)/python -m tests.conformance $(ARGS)

# Migrate apps from five AMQP libraries to sidecars under load (needs Go, Maven and npm).
migration: $(test-packages) need-servers $(addprefix build/migration/,celery node_modules shop java/shop-1.jar)
	@$(bin)/python -m tests.migration $(ARGS)

# Each suite and its prerequisites. docs/reference/benchmarks.md describes them.
bench.messaging := build/bench/.installed build/moleculer/node_modules build/job-peers need-servers need-nginx
bench.streams := build/bench/.installed need-servers
bench.scaling := $(all-packages)
$(foreach suite,idle jobs registry,$(eval bench.$(suite) := need-servers))
bench-suites := $(sort $(patsubst bench.%,%,$(filter bench.%,$(.VARIABLES))))

bench: $(bench.$(or $(SUITE),messaging))  ## Run a benchmark: SUITE=name ARGS=--help
	@$(call check-suite,$(bench-suites)) $(if $(filter build/bench/%,$^),build/bench/bin,$(bin))/python \
		-m benchmarks$(addprefix .,$(filter-out messaging,$(SUITE))) $(ARGS)

##@ Generate and release

# Generate broker-config/definitions.json, and the image names in the Compose files.
definitions: $(test-packages)
	@$(bin)/python -m scripts.gen_definitions

# Capture the screenshots of the dashboard and the demo in docs/images/.
screenshots: $(all-packages) need-node need-browser
	@$(bin)/python -m scripts.docs.screenshots
	@PYTHONPATH=examples/demo $(bin)/python -m scripts.docs.demo_screenshot

docs: $(check-packages)  ## Regenerate the reference pages and build the site
	@$(bin)/python -m scripts.docs
	@$(build-site)

# Preview the documentation site at http://localhost:8000.
docs-serve: docs
	@$(bin)/zensical serve $(ARGS)

# Print size and structure statistics of the source.
stats: $(test-packages)
	@$(bin)/python -m scripts.stats

# Generate the KEDA protobuf modules in meshq/scaling/keda_proto/.
proto: $(test-packages)
	@$(bin)/python -m grpc_tools.protoc -I meshq/scaling/keda_proto --python_out=meshq/scaling/keda_proto \
		--pyi_out=meshq/scaling/keda_proto externalscaler.proto

# One lock file serves every platform and Python 3.11 or later. It keeps extras, which pip requires with hashes, and omits
# the index URL, so that pip uses the one configured locally.
compile = UV_CUSTOM_COMPILE_COMMAND="make lock" $(uv) pip compile --quiet --universal --python-version 3.11 \
	--no-strip-extras --generate-hashes --no-emit-index-url --no-emit-find-links

lock: .venv/.locked  ## Update the dependency lock files
	@$(compile) --upgrade --extra cli --group dev pyproject.toml -o requirements.lock
	@$(compile) --constraint requirements.lock --extra tracing pyproject.toml -o sidecar/requirements.lock
	@$(compile) --constraint requirements.lock --extra servers pyproject.toml -o sidecar/meshq.lock
	@$(compile) --upgrade --group browser -o tests/support/browser.lock
	@$(compile) --upgrade --group mcp -o tests/support/mcp.lock
	@$(compile) --upgrade --group celery -o $(shop)/celery.lock
	@$(compile) --upgrade --group job-peers -o benchmarks/job-peers.lock
	@printf 'hatchling\n' | $(compile) --constraint requirements.lock - -o sidecar/build.lock
	@printf 'cyclonedx-bom\n' | $(compile) --constraint requirements.lock - -o sidecar/sbom.lock

pinned := sidecar/base.lock examples/kubernetes/greeter.yaml
# Update the pinned digest of the Python base image.
pin:
	@set -e; for name in $$(grep -hoE '[a-z0-9./:-]+@sha256' $(pinned) | cut -d @ -f 1 | sort -u); do \
		digest=$$(docker pull "$$name" | sed -n 's/^Digest: //p'); \
		test -n "$$digest" || { echo "make: could not pull $$name" >&2; exit 1; }; \
		sed -i.old "s|$$name@sha256:[0-9a-f]*|$$name@$$digest|" $(pinned); \
		rm -f $(addsuffix .old,$(pinned)); echo "$$name@$$digest"; \
	done

image:  ## Build the container images on BASE_IMAGE
	@version=$$(sed -n 's/^__version__ = "\(.*\)"/\1/p' meshq/__init__.py); \
	build="docker build $(BUILD) -f sidecar/Dockerfile --build-arg PYTHON=$(BASE_IMAGE)"; \
	$$build -t meshq-sidecar:$$version . && $$build --build-arg LOCK=meshq.lock --target meshq -t meshq:$$version .

release: $(test-packages)  ## Build the release artifacts and SBOMs in dist/
	@$(bin)/python -m scripts.release

# Set-up

# Finds servers and programs. As root on Debian it installs the missing ones; otherwise tests that lack a program are skipped.
prepare := $(bin)/python -m tests.support.servers
test-tools := node dig ip ss nft jq busybox

need-servers: $(test-packages)
	@$(prepare) servers

need-test-tools: $(test-packages) try-helm
	@$(prepare) servers $(test-tools)

need-all-test-tools: $(all-packages) try-helm $(servers)
	@$(long-environment) $(prepare) servers $(test-tools) curl iptables libfaketime nginx prometheus promtool

# Installs an optional program. If that fails, the tests that need it are skipped.
try-%: .venv/.locked
	@$(MAKE) --silent need-$* || echo "make: continuing without the tests that need $*"

$(CURDIR)/.venv/servers-%: | .venv/.locked
	@echo "make: installing $(SERVERS) from conda-forge"
	@micromamba create --quiet --yes --prefix $@ --override-channels --channel conda-forge $(SERVERS) || { rm -rf $@; exit 1; }

helm-version := 4.2.0
need-helm: .venv/.locked
	@command -v helm >/dev/null || test -x $(bin)/helm || \
		{ command -v micromamba >/dev/null && echo "make: installing Helm from conda-forge into $(bin)" && \
			micromamba create --quiet --yes --prefix $(CURDIR)/.venv/helm --override-channels --channel conda-forge kubernetes-helm=$(helm-version) && \
			ln -f .venv/helm/bin/helm $(bin)/helm; } || \
		{ command -v go >/dev/null && echo "make: building Helm into $(bin) (a few minutes)" && \
			CGO_ENABLED=0 GOBIN=$(CURDIR)/$(bin) go install helm.sh/helm/v4/cmd/helm@v$(helm-version); } || \
		{ echo "make: could not install Helm (needs micromamba or Go 1.26); see https://helm.sh/docs/intro/install/" >&2; exit 1; }

need-h2spec:
	@if command -v go >/dev/null; then $(MAKE) --silent build/h2spec; \
	else echo "make: Go not found; the h2spec tests will be skipped"; fi

build/h2spec: tests/h2spec/go.mod tests/h2spec/go.sum
	@go build -C tests/h2spec -o $(CURDIR)/$@ github.com/summerwind/h2spec/cmd/h2spec && touch $@

need-grpc-suites:
	@if command -v go >/dev/null; then $(MAKE) --silent build/grpc-suites; \
	else echo "make: Go not found; the gRPC interoperability and conformance tests will be skipped"; fi

build/grpc-suites: tests/grpc_suites/go.mod tests/grpc_suites/go.sum
	@go build -C tests/grpc_suites -o $(CURDIR)/$@/ tool && touch $@

# Build the KEDA operator for its optional test (needs Go; slow).
need-keda: build/keda/operator

# KEDA's go.mod has replace directives, so it builds only as the main module. To shorten the build, optimization is off
# and all scalers but the external one are removed, with the 750 packages that only they need.
keda-module := github.com/kedacore/keda/v2@v2.20.2
build/keda/operator:
	@go mod download $(keda-module) && rm -rf $(@D) && mkdir -p $(@D)
	@cp -R "$$(go env GOMODCACHE)/$(keda-module)" $(@D)/src && chmod -R u+w $(@D)/src
	@cd $(@D)/src && cp -R config/crd/bases ../crds && \
		find pkg/scalers -maxdepth 1 -name '*.go' ! -name scaler.go ! -name external_scaler.go -delete && \
		echo 'const externalMetricType = "External"' >> pkg/scalers/scaler.go && \
		sed -i.orig '/case "activemq"/,/default:/{/case "external-push"/{n;b;};/default:/!d;}' pkg/scaling/scalers_builder.go && \
		CGO_ENABLED=0 go build -mod=mod -gcflags='all=-N -l -dwarf=false' -ldflags='-s -w' -o .. ./cmd/operator
	@rm -rf $(@D)/src

# Install a Kubernetes API server from conda-forge into .venv (needs micromamba).
need-kubernetes: $(test-packages) need-helm
	@$(bin)/python -m tests.support.servers.kubernetes

# Install the S3 server SeaweedFS from conda-forge into .venv (needs micromamba).
need-seaweedfs: .venv/.locked
	@command -v weed >/dev/null || test -x .venv/seaweedfs/bin/weed || \
		micromamba create --quiet --yes --prefix $(CURDIR)/.venv/seaweedfs --override-channels --channel conda-forge seaweedfs=4.18

# Install Docker Compose from conda-forge into .venv, unless Docker has the plugin (needs micromamba).
need-compose: .venv/.locked
	@docker compose version >/dev/null 2>&1 || test -x $(bin)/docker-compose || { \
		micromamba create --quiet --yes --prefix $(CURDIR)/.venv/compose --override-channels --channel conda-forge docker-compose=5.5 && \
		ln -f .venv/compose/bin/docker-compose $(bin)/docker-compose; }

# Install PostgreSQL from conda-forge into .venv (needs micromamba).
need-postgresql: .venv/.locked
	@command -v postgres >/dev/null || test -x .venv/postgresql/bin/postgres || \
		micromamba create --quiet --yes --prefix $(CURDIR)/.venv/postgresql --override-channels --channel conda-forge postgresql=18

# $(call debian-package,PACKAGE,REASON): install the package as root on Debian; otherwise fail with instructions.
define debian-package
if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
	echo "make: $(2), so the Debian package $(1) is being installed"; \
	apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $(1) >/dev/null; \
else \
	echo "make: $(2): please install it (on Debian: apt-get install $(1)), then run make again" >&2; exit 1; \
fi
endef

need-python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
		{ echo "make: meshq needs Python 3.11 or later; name one: make PYTHON=python3.13" >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || { $(call debian-package,python3-venv,Python lacks its module venv); }

# Recreate the virtual environment, so that it contains only the locked packages. pip installs uv, and uv the rest.
.venv/.locked: requirements.lock | need-python
	@echo "make: creating .venv"
	@$(PYTHON) -m venv --clear .venv
	@echo "make: installing uv"
	@sed -n '/^uv==/,/# via/p' $< > .venv/uv.lock
	@$(bin)/python -m pip install --quiet --disable-pip-version-check --require-hashes -r .venv/uv.lock
	@touch $@

# $(call install,ENVIRONMENT,GROUP,EXTRA): install a dependency group and an extra of pyproject.toml, with the versions and
# hashes of the lock file, and then meshq itself.
install = $(uv) pip install --python $(1) --require-hashes --constraint requirements.lock --group $(2) --extra $(3) -r pyproject.toml && \
	$(bin)/uv pip install --quiet --python $(1) --no-deps --no-build-isolation --editable .
# Installs the lock file $< into the directory $@, apart from the packages of .venv.
install-apart = rm -rf $@ && $(uv) pip install --python .venv --require-hashes --no-deps --target $@ -r $< || { rm -rf $@; exit 1; }

$(demo-packages) $(test-packages) $(check-packages) $(all-packages): .venv/.installed-%: .venv/.locked pyproject.toml
	@echo "make: installing meshq and the dependency group '$*' into .venv"
	@$(call install,.venv,$*,$(if $(filter build,$*),console,cli))
	@touch $@

# The benchmarks run on the image's Python version. It must be an optimized build, like the image's, so it comes from uv
# or conda-forge and never from the PATH.
image-python := $(shell sed 's/^python:\([0-9.]*\).*/\1/' sidecar/base.lock)
build/bench/.installed: requirements.lock sidecar/base.lock | .venv/.locked
	@echo "make: installing Python $(image-python) into $(@D)"
	@$(uv) venv --quiet --clear --managed-python --python $(image-python) $(@D) || { \
		echo "make: trying conda-forge instead (needs micromamba)"; rm -rf build/python; \
		micromamba create --quiet --yes --prefix $(CURDIR)/build/python --override-channels --channel conda-forge python=$(image-python) && \
		$(uv) venv --quiet --clear --python build/python/bin/python $(@D); }
	@$(call install,$(@D),dev,cli)
	@touch $@

need-node:
	@command -v node >/dev/null || { $(call debian-package,nodejs,the example shop needs Node.js); }

need-nginx:
	@command -v nginx >/dev/null || { $(call debian-package,nginx-light,the comparisons with a conventional proxy need nginx); }

need-browser: .venv/browser
	@command -v chromium >/dev/null || command -v chromium-browser >/dev/null || command -v google-chrome >/dev/null || \
		{ $(call debian-package,chromium fonts-dejavu-core,the dashboard tests need Chromium); }

.venv/browser .venv/mcp: .venv/%: tests/support/%.lock .venv/.locked
	@$(install-apart)

# For the test of docs/how-to/check-api-compatibility.md, which names the same version.
build/tools/oasdiff: Makefile
	@GOBIN=$(CURDIR)/$(@D) go install github.com/oasdiff/oasdiff@v1.39.0 && touch $@ || \
		echo "make: could not build oasdiff (needs Go 1.26); continuing without its tests"

build/moleculer/node_modules: benchmarks/moleculer/package-lock.json
	@command -v npm >/dev/null || { $(call debian-package,npm,the comparison with Moleculer needs Node.js and npm); }
	@mkdir -p $(@D) && cp $(<D)/package*.json $(@D)
	@npm ci --silent --ignore-scripts --prefix $(@D) && touch $@

build/job-peers: benchmarks/job-peers.lock .venv/.locked
	@$(install-apart)

# The apps that `make migration` runs, and their dependencies.
shop := tests/migration/shop
build/migration/celery: $(shop)/celery.lock .venv/.locked
	@$(install-apart)

build/migration/node_modules: $(shop)/package-lock.json
	@mkdir -p $(@D) && cp $(shop)/package*.json $(@D)
	@npm ci --silent --ignore-scripts --prefix $(@D) && touch $@

build/migration/shop: $(wildcard $(shop)/*.go) $(shop)/go.sum
	@go build -C $(shop) -o $(CURDIR)/$@

build/migration/java/shop-1.jar: $(shop)/Shop.java $(shop)/pom.xml
	@mvn --quiet --batch-mode --file $(shop) package
