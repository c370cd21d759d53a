# Everything one does with a checkout. `make` lists it; `make demo` and `make test` set up what they need.

PYTHON ?= python3
# Extra arguments for pytest or the benchmarks: make test ARGS="-k delay"
ARGS ?=
# How long the demo runs, until Ctrl-C unless set: make demo FOR=20s
FOR ?=

bin := .venv/bin
ready := .venv/.installed
pytest := $(bin)/python -m pytest

# The tests start a thousand Python programs, each of which would compile all of meshq.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.PHONY: help image demo test test-all unit contract e2e fault pythons chaos crashing hostile outage operations check lint format bench compat conformance migration bench-registry bench-signals bench-control bench-dashboard bench-scaling bench-dns bench-kubernetes bench-webhook lock pin release definitions pages figures proto clean need-node need-dig need-nginx need-servers need-kubernetes

help:  ## this list
	@sed -n 's/^\([a-z0-9-]*\):.*##  *\(.*\)/\1|\2/p' Makefile | while IFS='|' read -r name what; do printf '  make %-14s %s\n' "$$name" "$$what"; done

# --- run ------------------------------------------------------------------------------------------------------------------

demo: $(ready) need-node  ## a small shop on the embedded broker, with calls to watch; Ctrl-C ends it, FOR=20s does too
	@exec $(bin)/meshq dev examples/shop/mesh.yaml $(if $(FOR),--for $(FOR))

chaos: $(ready) need-servers  ## random faults under load for SECONDS=600, drawn from SEED=...
	@MESHQ_TEST_LONG=1 CHAOS_SECONDS=$(or $(SECONDS),600) CHAOS_SEED=$(SEED) $(pytest) -s tests/fault/test_chaos.py $(ARGS)

crashing: $(ready) need-node  ## a URL that crashes its app, once a second for SECONDS=600, beside the example shop
	@CRASHING_SECONDS=$(or $(SECONDS),600) $(pytest) -s tests/fault/test_crashing_url.py $(ARGS)

hostile: $(ready) need-servers  ## a service that means harm beside two that call each other, for SECONDS=600, drawn from SEED=...
	@MESHQ_TEST_LONG=1 HOSTILE_SECONDS=$(or $(SECONDS),600) HOSTILE_SEED=$(SEED) $(pytest) -s tests/fault/test_hostile.py $(ARGS)

outage: $(ready) need-servers need-nginx  ## the only service behind a gateway away for SECONDS=60 under 200 requests a second, beside nginx
	@OUTAGE_SECONDS=$(or $(SECONDS),60) $(pytest) -s tests/fault/gateway_outage.py $(ARGS)

operations: $(ready) need-servers  ## deployments, rollbacks, losses and outages drawn from SEED=...: a week in virtual time, then SECONDS=600
	@MESHQ_TEST_LONG=1 OPERATIONS_SECONDS=$(or $(SECONDS),600) OPERATIONS_SEED=$(SEED) $(pytest) -s tests/fault/test_operations_simulated.py tests/fault/test_operations.py $(ARGS)

bench: $(ready) need-nginx  ## Run the benchmarks; PEERS=folder adds other systems to compare with
	@$(bin)/python -m benchmarks $(if $(PEERS),--peers $(PEERS)) $(ARGS)

bench-registry: $(ready)  ## 5,000 simulated sidecars on one Redis: its CPU, renewals, how soon all see a change, memory
	@$(bin)/python -m benchmarks.registry $(ARGS)

bench-signals: $(ready)  ## one look of `meshq signals` at 1,000 topics, and where its time goes with ARGS=--profile
	@$(bin)/python -m benchmarks.signals $(ARGS)

bench-control: $(ready)  ## each answer of the control API about 1,000 topics and 5,000 instances
	@$(bin)/python -m benchmarks.control $(ARGS)

bench-dashboard: $(ready) need-node need-browser  ## the dashboard's memory in Chromium, each minute for half an hour
	@$(bin)/python -m benchmarks.dashboard $(ARGS)

bench-scaling: $(ready)  ## the scaling rule beside KEDA's, AWS's and the HPA's on 28 made traces; ARGS=--search tunes those
	@$(bin)/python -m benchmarks.scaling $(ARGS)

bench-dns: $(ready)  ## mesh DNS beside a bare UDP echo
	@$(bin)/python -m benchmarks.dns $(ARGS)

compat: $(ready) need-servers need-node  ## real servers and clients: the same through the mesh as without it, and how much later
	@$(bin)/python -m tests.compat $(ARGS)

conformance: $(ready) need-kubernetes  ## the official suite of the Gateway API against the gateway; needs Go, and root for port 80
	@$(bin)/python -m tests.conformance $(ARGS)

migration: $(ready) need-servers $(addprefix build/migration/,celery node_modules shop java/shop-1.jar)  ## programs on five AMQP libraries move to sidecars under load; needs Go, Maven and npm
	@$(bin)/python -m tests.migration $(ARGS)

bench-kubernetes: $(ready) need-servers need-kubernetes  ## how long the commands take that put meshq into a cluster
	@$(bin)/python -m benchmarks.kubernetes $(ARGS)

bench-webhook: $(ready)  ## how long the webhook takes for a pod
	@$(bin)/python -m benchmarks.webhook $(ARGS)

# --- test -----------------------------------------------------------------------------------------------------------------

# JOBS processes beside one RabbitMQ. The longest files first.
side-by-side = $(pytest) -n $(or $(JOBS),4) --dist loadfile --no-loadscope-reorder --one-rabbitmq --durations=15 --durations-min=0.5 \
	tests/fault tests/e2e tests/contract tests/typing tests/property tests/repo tests/unit

test: $(ready) need-servers need-node need-dig  ## every promise once; finds or brings RabbitMQ and Redis
	@$(side-by-side) $(ARGS)

# The browser runs apart: a container that starts or ends changes the machine's addresses, and Chromium then drops its requests,
# also those to localhost (ERR_NETWORK_CHANGED). pytest ends with 5 if ARGS chooses no test.
test-all: $(ready) need-servers need-node need-dig need-browser  ## what `make test` leaves out: a browser, other brokers, containers, Kubernetes, what takes long
	@MESHQ_TEST_LONG=1 $(pytest) -n 2 --dist loadfile tests/e2e -m browser $(ARGS) || test $$? = 5
	@MESHQ_TEST_LONG=1 $(side-by-side) -m "(long or docker or kubernetes) and not browser" $(ARGS)

unit: $(ready) need-node  ## only what needs no servers
	@$(pytest) -m "not rabbitmq and not redis and not docker and not kubernetes" tests/unit tests/property tests/repo tests/typing $(ARGS)

contract e2e fault: $(ready) need-servers need-node need-dig  # one folder of tests
	@MESHQ_TEST_LONG=1 $(pytest) tests/$@ $(ARGS)

contract:  ## only the suites that run over every adapter
e2e:  ## only whole programs together
fault:  ## only with servers that break

# uv finds each version on this machine, or fetches it.
pythons: $(ready)  ## the tests of the SDK on other versions of Python: VERSIONS="3.12 3.13 3.14"
	@set -e; for version in $(or $(VERSIONS),3.12 3.13 3.14); do \
		python=.venv/pythons/$$version; echo "make: Python $$version"; \
		$(bin)/uv venv --quiet --clear --python $$version $$python; \
		$(bin)/uv pip install --quiet --python $$python --require-hashes -r requirements.lock; \
		$(bin)/uv pip install --quiet --python $$python --no-deps --no-build-isolation --editable .; \
		$$python/bin/python -m pytest -q tests/unit/sdk tests/typing tests/e2e/sdk/test_examples.py $(ARGS); \
	done

check: $(ready)  ## lint, format, types, layers
	@$(bin)/ruff check .
	@$(bin)/ruff format --check .
	@$(bin)/mypy
	@$(pytest) -q tests/repo/test_layering.py

lint: $(ready)  ## ruff, and repair what it can
	@$(bin)/ruff check --fix .

format: $(ready)  ## ruff format
	@$(bin)/ruff format .

# --- keep -----------------------------------------------------------------------------------------------------------------

# Universal: one lock for every platform and Python from 3.11 on. Hashes, for which pip wants extras named too, and no address of an
# index: pip asks its own.
compile = UV_CUSTOM_COMPILE_COMMAND="make lock" $(bin)/uv pip compile --quiet --universal --python-version 3.11 \
	--no-strip-extras --generate-hashes --no-emit-index-url --no-emit-find-links

lock: $(ready)  ## renew what is installed: requirements.lock, sidecar/*.lock
	@$(compile) --upgrade --extra all --group dev pyproject.toml -o requirements.lock
	@$(compile) --constraint requirements.lock --extra tracing pyproject.toml -o sidecar/requirements.lock
	@$(compile) --constraint requirements.lock --extra signals --extra webhook --extra gateway --extra tracing pyproject.toml -o sidecar/meshq.lock
	@$(compile) --upgrade --group browser -o tests/support/browser.lock
	@$(compile) --upgrade --group celery -o $(shop)/celery.lock
	@printf 'hatchling\n' | $(compile) --constraint requirements.lock - -o sidecar/build.lock
	@printf 'cyclonedx-bom\n' | $(compile) --constraint requirements.lock - -o sidecar/sbom.lock

image:  ## the images of the sidecar and of the other programs, on the base image that sidecar/base.lock names
	@version=$$(sed -n 's/^__version__ = "\(.*\)"/\1/p' meshq/__init__.py); \
	build="docker build $(BUILD) -f sidecar/Dockerfile --build-arg PYTHON=$$(cat sidecar/base.lock)"; \
	$$build -t meshq-sidecar:$$version . && $$build --build-arg LOCK=meshq.lock --target meshq -t meshq:$$version .

release: $(ready)  ## wheel, sdist, chart, images (with Docker), what is in them, and checksums: dist/, the same bytes each time
	@$(bin)/python -m scripts.release

pinned := sidecar/base.lock broker-config/compose.yaml examples/kubernetes/pod.yaml
pin:  ## renew the digests of the images of others, as their registry has them now
	@set -e; for name in $$(grep -hoE '[a-z0-9./:-]+@sha256' $(pinned) | cut -d @ -f 1 | sort -u); do \
		digest=$$(docker pull "$$name" | sed -n 's/^Digest: //p'); \
		test -n "$$digest" || { echo "make: no registry says what $$name is" >&2; exit 1; }; \
		sed -i.old "s|$$name@sha256:[0-9a-f]*|$$name@$$digest|" $(pinned); \
		rm -f $(addsuffix .old,$(pinned)); echo "$$name@$$digest"; \
	done

definitions: $(ready)  ## broker-config/definitions.json from meshq/core/topology.py
	@$(bin)/python -m scripts.gen_definitions

screenshots: $(ready) need-node need-browser  ## docs/dashboard/*.png: the dashboard of the example shop with a few faults
	@$(bin)/python -m scripts.docs.screenshots

pages: $(ready)  ## docs/settings.md, docs/mesh-yaml.md and docs/metrics.md from what the code says
	@$(bin)/python -m scripts.docs

figures: $(ready)  ## the size and the shape of the source, printed, and their sums in docs/architecture.md
	@$(bin)/python -m scripts.stats

proto: $(ready)  ## meshq/adapters/keda_proto/*_pb2.py from the contract beside them
	@$(bin)/python -m grpc_tools.protoc -I meshq/adapters/keda_proto --python_out=meshq/adapters/keda_proto \
		--pyi_out=meshq/adapters/keda_proto externalscaler.proto

clean:  ## remove what these targets made
	rm -rf .venv .meshq .hypothesis .pytest_cache .mypy_cache .ruff_cache build dist
	find . -name __pycache__ -prune -exec rm -rf {} +

# --- set-up ---------------------------------------------------------------------------------------------------------------

# $(call debian-package,PACKAGE,WHAT NEEDS IT): as root on Debian install it, and say so; else say what to do.
define debian-package
if [ "$$(id -u)" = 0 ] && command -v apt-get >/dev/null; then \
	echo "make: $(2), so the Debian package $(1) is being installed"; \
	apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $(1) >/dev/null; \
else \
	echo "make: $(2): please install it (on Debian: apt-get install $(1)), then run make again" >&2; exit 1; \
fi
endef

# What the lock names. Made anew, so that it holds nothing else.
.venv/.locked: requirements.lock
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
		{ echo "make: meshq needs Python 3.11 or later; name one: make PYTHON=python3.13" >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || { $(call debian-package,python3-venv,Python lacks its module venv); }
	@echo "make: installing into .venv (about half a minute)"
	@$(PYTHON) -m venv --clear .venv
	@$(bin)/python -m pip install --quiet --disable-pip-version-check --require-hashes -r requirements.lock
	@touch $@

# This project itself; the build backend is in the lock, so nothing is fetched here.
$(ready): .venv/.locked pyproject.toml
	@$(bin)/python -m pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation --editable .
	@touch $@

need-node:
	@command -v node >/dev/null || { $(call debian-package,nodejs,one of the shop's apps is written for Node); }

need-dig:
	@command -v dig >/dev/null || { $(call debian-package,bind9-dnsutils,mesh DNS is tested by asking dig); }

need-nginx:
	@command -v nginx >/dev/null || { $(call debian-package,nginx-light,the gateway is compared with it); }

.PHONY: need-browser screenshots
need-browser: .venv/browser
	@command -v chromium >/dev/null || command -v chromium-browser >/dev/null || command -v google-chrome >/dev/null || \
		{ $(call debian-package,chromium fonts-dejavu-core,the dashboard is tested in a real browser); }

.venv/browser: tests/support/browser.lock $(ready)
	@$(bin)/python -m pip install --quiet --disable-pip-version-check --require-hashes --no-deps --upgrade --target $@ -r $<
	@touch $@

# The programs of `make migration` with what they need.
shop := tests/migration/shop
build/migration/celery: $(shop)/celery.lock $(ready)
	@$(bin)/python -m pip install --quiet --disable-pip-version-check --require-hashes --no-deps --upgrade --target $@ -r $<
	@touch $@

build/migration/node_modules: $(shop)/package-lock.json
	@mkdir -p $(@D) && cp $(shop)/package*.json $(@D)
	@npm ci --silent --ignore-scripts --prefix $(@D) && touch $@

build/migration/shop: $(wildcard $(shop)/*.go) $(shop)/go.sum
	@go build -C $(shop) -o $(CURDIR)/$@

build/migration/java/shop-1.jar: $(shop)/Shop.java $(shop)/pom.xml
	@mvn --quiet --batch-mode --file $(shop) package

need-kubernetes: $(ready)  ## a Kubernetes API server, without which `make test-all` leaves some tests out
	@$(bin)/python -m tests.support.servers.kubernetes

need-servers: $(ready)
	@$(bin)/python -m tests.support.servers
