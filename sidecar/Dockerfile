# Builds the sidecar image. With LOCK=meshq.lock and --target meshq, builds the image of the `meshq` command and its
# servers instead. Run this from the repository root:
#
#   make image
#
# That target pins the base image by digest (sidecar/base.lock), because tags are mutable.
ARG PYTHON=python:3.15-slim

FROM ${PYTHON} AS wheel
WORKDIR /src
COPY sidecar/build.lock sidecar/
RUN python3 -m venv --without-pip /opt/build \
 && pip --python /opt/build install --no-cache-dir --require-hashes -r sidecar/build.lock
COPY pyproject.toml README.md LICENSE ./
COPY meshq meshq
COPY sidecar/meshq_sidecar sidecar/meshq_sidecar
RUN /opt/build/bin/hatchling build --target wheel --directory /wheels


# /opt/meshq, a virtual environment without pip, is copied into the final image.
FROM ${PYTHON} AS build
WORKDIR /src
# binutils provides `strip`: debug symbols make some packages' shared libraries ten times larger.
RUN apt-get update && apt-get install -y --no-install-recommends binutils && rm -rf /var/lib/apt/lists/*
ARG LOCK=requirements.lock
COPY sidecar/${LOCK} sidecar/
RUN python3 -m venv --without-pip /opt/meshq \
 && pip --python /opt/meshq install --no-cache-dir --no-compile --require-hashes -r sidecar/${LOCK} \
 && find /opt/meshq/lib -name '*.so' -exec strip --strip-unneeded {} +

# Install the project last, so that a code change does not invalidate the layers above.
COPY --from=wheel /wheels /wheels
RUN pip --python /opt/meshq install --no-cache-dir --no-compile --no-deps --no-index /wheels/*.whl \
 && /opt/meshq/bin/python -m compileall -q -f --invalidation-mode unchecked-hash /opt/meshq/lib
# Hash-based .pyc files contain no timestamp, which keeps the build reproducible. -f recompiles the timestamp-based
# files that pip leaves behind.


FROM ${PYTHON} AS installed

# nft installs the capture rules, from an init container or from the CNI plugin.
RUN apt-get update && apt-get install -y --no-install-recommends nftables && rm -rf /var/lib/apt/lists/* /var/log/* /var/cache/*
COPY sidecar/capture.nft /usr/share/meshq/

# Remove pip, so that an attacker cannot use it to install packages.
RUN rm -rf /usr/local/lib/python3*/site-packages/pip* /usr/local/lib/python3*/ensurepip /usr/local/bin/pip* \
    /usr/lib/python3/dist-packages/pip* /usr/bin/pip*
# The official image has no bytecode for the standard library, so every start would compile the modules that it imports.
RUN python3 -m compileall -q --invalidation-mode unchecked-hash "$(python3 -c 'import os; print(os.path.dirname(os.__file__))')"
COPY --from=build /opt/meshq /opt/meshq

# The sidecar writes only to the spool volume (MESHQ_SPOOL_DIR), so the root filesystem can be read-only.
ENV PATH=/opt/meshq/bin:$PATH PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
USER 65532:65532


FROM ${PYTHON} AS ebpf
WORKDIR /src
RUN apt-get update && apt-get install -y --no-install-recommends clang libbpf-dev linux-libc-dev && rm -rf /var/lib/apt/lists/*
COPY sidecar/compile-bpf sidecar/capture.bpf.c ./
RUN ./compile-bpf capture.bpf.c capture.bpf.o


FROM installed AS meshq
# The CNI plugin needs busybox on the node, and its installer needs jq. The eBPF agent needs libbpf.
USER 0
RUN apt-get update && apt-get install -y --no-install-recommends busybox-static jq libbpf1 && rm -rf /var/lib/apt/lists/* /var/log/* /var/cache/*
COPY sidecar/cni /usr/share/meshq/cni
COPY --from=ebpf /src/capture.bpf.o /usr/share/meshq/
USER 65532:65532
ENTRYPOINT ["meshq"]


FROM installed
# Only the admin port is exposed. Ports 3600, 3602 and 3603 serve the local app and listen on loopback only.
# Port 3604 is closed unless the route policy has `peerToPeer`.
EXPOSE 3601
HEALTHCHECK --interval=10s --timeout=3s --start-period=10s --retries=3 CMD ["python", "-c", "import os, http.client as h; c = h.HTTPConnection('127.0.0.1', int(os.environ.get('MESHQ_ADMIN_PORT', '3601')), timeout=2); c.request('GET', '/livez'); raise SystemExit(c.getresponse().status != 200)"]
ENTRYPOINT ["meshq-sidecar"]
