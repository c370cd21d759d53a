# One image for all of the shop's apps. The manifests in kubernetes/ choose the command.
ARG PYTHON=python:3.15-slim
FROM ${PYTHON}

# curl is for making calls with `kubectl exec`.
RUN apt-get update && apt-get install -y --no-install-recommends curl nodejs && rm -rf /var/lib/apt/lists/*
WORKDIR /shop
COPY --chown=65532:65532 *.py *.mjs ./
ENV PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
USER 65532:65532
