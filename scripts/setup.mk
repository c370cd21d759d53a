# Installs the prerequisites of the Makefile's targets: Python packages, servers and tools.

.PHONY: need-python need-servers need-test-tools need-all-test-tools need-node need-nginx need-browser need-helm
.PHONY: need-kubernetes need-seaweedfs need-postgresql need-h2spec need-grpc-suites need-keda need-compose need-llama
.PHONY: need-bench-servers

bin := .venv/bin
# Each target installs only the Python packages that it needs into .venv. Each of these sets includes the one before.
demo-packages := .venv/.installed-build
test-packages := .venv/.installed-test
check-packages := .venv/.installed-check
all-packages := .venv/.installed-dev
uv := $(bin)/python -m scripts.run_uv

# The extended suite and the benchmarks run the bundled servers' series if micromamba is available. With SERVERS= they use those on the PATH.
# Packages lag behind the images, so the patch release can differ.
pinned-series = $(shell sed -n 's/^ *image: $(1):\([0-9]*\.[0-9]*\).*/\1/p' broker-config/compose.yaml)
SERVERS ?= $(if $(shell command -v micromamba 2>/dev/null),rabbitmq-server=$(call pinned-series,rabbitmq) valkey-server=$(call pinned-series,valkey\/valkey))
servers := $(if $(SERVERS),$(CURDIR)/.venv/servers-$(firstword $(shell echo '$(SERVERS)' | cksum)))
servers-path = $(if $(servers),PATH="$(servers)/bin:$$PATH")
long-environment = $(servers-path) MESHQ_TEST_LONG=1

# Finds servers and programs. As root on Debian it installs the missing ones; otherwise tests that lack a program are skipped.
prepare := $(bin)/python -m tests.support.servers
test-tools := node dig ip ss nft jq busybox

need-servers: $(test-packages)
	@$(prepare) servers

need-test-tools: $(test-packages) try-helm
	@$(prepare) servers $(test-tools)

need-all-test-tools: $(all-packages) try-helm $(servers)
	@$(long-environment) $(prepare) servers $(test-tools) curl iptables libfaketime nginx prometheus promtool

need-bench-servers: $(test-packages) $(servers)
	@$(servers-path) MESHQ_TEST_SERVERS=installed $(prepare) servers ip nft

# Installs an optional program. If that fails, the tests that need it are skipped.
try-%: .venv/.locked
	@$(MAKE) --silent need-$* || echo "make: continuing without the tests that need $*"

$(CURDIR)/.venv/servers-%: | .venv/.locked
	@echo "make: installing $(SERVERS)"
	@scripts/install_servers.sh $@ $(SERVERS) || { rm -rf $@; exit 1; }

helm-version := 4.2.0
need-helm: .venv/.locked
	@command -v helm >/dev/null || test -x $(bin)/helm || \
		{ command -v micromamba >/dev/null && echo "make: installing Helm from conda-forge into $(bin)" && \
			micromamba create --quiet --yes --prefix $(CURDIR)/.venv/helm --override-channels --channel conda-forge kubernetes-helm=$(helm-version) && \
			ln -f .venv/helm/bin/helm $(bin)/helm; } || \
		{ command -v go >/dev/null && echo "make: building Helm into $(bin) (a few minutes)" && \
			CGO_ENABLED=0 GOBIN=$(CURDIR)/$(bin) go install helm.sh/helm/v4/cmd/helm@v$(helm-version); } || \
		{ echo "make: could not install Helm (needs micromamba or Go 1.27); see https://helm.sh/docs/intro/install/" >&2; exit 1; }

need-h2spec:
	@if command -v go >/dev/null; then $(MAKE) --silent build/h2spec; \
	else echo "make: Go not found; the h2spec tests will be skipped"; fi

build/h2spec: tests/third_party/h2spec/go.mod tests/third_party/h2spec/go.sum
	@go build -C tests/third_party/h2spec -o $(CURDIR)/$@ github.com/summerwind/h2spec/cmd/h2spec && touch $@

need-grpc-suites:
	@if command -v go >/dev/null; then $(MAKE) --silent build/grpc-suites; \
	else echo "make: Go not found; the gRPC interoperability and conformance tests will be skipped"; fi

build/grpc-suites: tests/third_party/grpc_suites/go.mod tests/third_party/grpc_suites/go.sum
	@go build -C tests/third_party/grpc_suites -o $(CURDIR)/$@/ tool && touch $@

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

# Install llama.cpp from conda-forge into .venv (needs micromamba), and a small model from Hugging Face.
need-llama: .venv/llama/bin/llama-server build/model.gguf

.venv/llama/bin/llama-server: | .venv/.locked
	@micromamba create --quiet --yes --prefix $(CURDIR)/.venv/llama --override-channels --channel conda-forge 'llama.cpp=9222=cpu*'

build/model.gguf: tests/e2e/apps/build_model.py .venv/llm
	@echo "make: building $@ (the first run downloads 270 MB)"
	@mkdir -p $(@D) && PYTHONPATH=.venv/llm $(bin)/python $< $@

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
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || \
		{ echo "make: meshq needs Python 3.14 or later; name one: make PYTHON=python3.14" >&2; exit 1; }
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
# Installs the lock file $< into the directory $@, apart from the packages of .venv, or of the environment $(1).
install-apart = rm -rf $@ && $(uv) pip install --python $(or $(1),.venv) --require-hashes --no-deps --target $@ -r $< || { rm -rf $@; exit 1; }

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

# A commit of meshq for `make test-upgrade`, with the dependencies that it locked for its image.
build/upgrade/%/.installed: .venv/.locked
	@echo "make: installing commit $* into $(@D)"
	@$(uv) venv --quiet --clear --python $(bin)/python $(@D)
	@git archive --prefix=source/ $* | tar -x -C $(@D)
	@$(uv) pip install --quiet --python $(@D) --require-hashes -r $(@D)/source/sidecar/meshq.lock -r $(@D)/source/sidecar/build.lock
	@$(uv) pip install --quiet --python $(@D) --no-deps --no-build-isolation $(@D)/source
	@rm -rf $(@D)/source && touch $@

# A commit of meshq for `make bench AGAINST=...`, with the dependencies that it locked, for the benchmarks' Python.
build/revisions/%/.installed: build/bench/.installed
	@echo "make: installing commit $* into $(@D)"
	@rm -rf $(@D) && mkdir -p $(@D) && git archive --prefix=source/ $* | tar -x -C $(@D)
	@$(install-revision) --require-hashes -r $(@D)/source/sidecar/meshq.lock
	@$(install-revision) --no-build-isolation $(@D)/source
	@rm -rf $(@D)/source && touch $@
install-revision = $(uv) pip install --quiet --python build/bench --target $(@D) --no-deps --compile-bytecode

# For `make test-lowest`: meshq's dependencies at their lower bounds, and the newest test tools that accept those.
# The override is for the Kubernetes client, which only the tests use, and which asks for a later pydantic than meshq.
build/lowest/.installed: pyproject.toml | .venv/.locked
	@echo "make: installing the lowest allowed versions of meshq's dependencies into $(@D)"
	@$(uv) venv --quiet --clear --python $(bin)/python $(@D)
	@$(uv) pip install --python $(@D) --resolution lowest-direct --all-extras -r pyproject.toml
	@$(bin)/uv pip freeze --quiet --python $(@D) > $(@D)/versions.txt
	@grep '^pydantic==' $(@D)/versions.txt > $(@D)/overrides.txt
	@$(uv) pip install --quiet --python $(@D) --constraint $(@D)/versions.txt --override $(@D)/overrides.txt --group test
	@$(uv) pip install --quiet --python $(@D) --no-deps --no-build-isolation --editable .
	@touch $@

need-node:
	@command -v node >/dev/null || { $(call debian-package,nodejs,the example shop needs Node.js); }

need-nginx:
	@command -v nginx >/dev/null || { $(call debian-package,nginx-light,the comparisons with a conventional proxy need nginx); }

need-browser: $(all-packages)
	@command -v chromium >/dev/null || command -v chromium-browser >/dev/null || command -v google-chrome >/dev/null || \
		{ $(call debian-package,chromium fonts-dejavu-core,the dashboard tests need Chromium); }

.venv/llm .venv/mcp: .venv/%: tests/support/%.lock .venv/.locked
	@$(install-apart)

.venv/search: examples/search/requirements.lock .venv/.locked
	@$(install-apart)

# For the test of docs/develop/check-an-api.md, which names the same version.
build/tools/oasdiff: scripts/setup.mk
	@GOBIN=$(CURDIR)/$(@D) go install github.com/oasdiff/oasdiff@v1.46.0 && touch $@ || \
		echo "make: could not build oasdiff (needs Go 1.27); continuing without its tests"

build/bullmq/node_modules build/moleculer/node_modules: build/%/node_modules: benchmarks/%/package-lock.json
	@command -v npm >/dev/null || { $(call debian-package,npm,the comparisons with BullMQ and Moleculer need Node.js and npm); }
	@mkdir -p $(@D) && cp $(<D)/package*.json $(@D)
	@npm ci --silent --ignore-scripts --prefix $(@D) && touch $@

build/peers: benchmarks/peers.lock build/bench/.installed
	@$(call install-apart,build/bench)

# The apps that `make migration` runs, and their dependencies.
shop := tests/third_party/migration/shop
build/migration/celery: $(shop)/celery.lock .venv/.locked
	@$(install-apart)

build/migration/node_modules: $(shop)/package-lock.json
	@mkdir -p $(@D) && cp $(shop)/package*.json $(@D)
	@npm ci --silent --ignore-scripts --prefix $(@D) && touch $@

build/migration/shop: $(wildcard $(shop)/*.go) $(shop)/go.sum
	@go build -C $(shop) -o $(CURDIR)/$@

build/migration/java/shop-1.jar: $(shop)/Shop.java $(shop)/pom.xml
	@mvn --quiet --batch-mode --file $(shop) -Dbuild.dir=$(abspath $(@D)) package
