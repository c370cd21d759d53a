# One image for the page and the worker. The manifests in kubernetes/ choose the command.
ARG PYTHON=python:3.15-slim
FROM ${PYTHON}

RUN pip install --no-cache-dir "fastapi>=0.173" "uvicorn>=1.0"
WORKDIR /llm
COPY --chown=65532:65532 *.py ./
COPY --chown=65532:65532 static static
ENV PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1
USER 65532:65532
