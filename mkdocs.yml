# The documentation site. `make docs` builds it with Zensical, and `make docs-serve` previews it.
site_name: meshq
site_description: A service mesh that carries HTTP requests over message queues
site_dir: build/site

validation:
  links: {not_found: warn, anchors: warn}

theme:
  font: false  # system fonts, instead of fonts from another site
  icon: {logo: lucide/waypoints}
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - navigation.top
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: lucide/sun, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: lucide/moon, name: Switch to light mode}

extra_css: [site.css]
# Without a local copy, the theme loads Mermaid from a CDN.
extra_javascript: [vendor/mermaid.tiny.js]

markdown_extensions:
  - attr_list
  - tables
  - toc:
      permalink: true
      # The same anchors as on a repository host, so that a link to a heading works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
  - pymdownx.highlight
  - pymdownx.snippets: {check_paths: true}
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format ""}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_section_style: list
            filters: ["!^_"]
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_if_no_docstring: true
            show_overloads: false
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Home: index.md
  - Getting started:
      - Install: getting-started/install.md
      - "Quickstart: local": getting-started/quickstart-local.md
      - "Quickstart: Kubernetes": getting-started/quickstart-kubernetes.md
      - Tutorial: getting-started/tutorial.md
      - "Tutorial: document search": getting-started/document-search.md
  - Concepts:
      - Architecture: concepts/architecture.md
      - Request-reply: concepts/request-reply.md
      - Jobs: concepts/jobs.md
      - Publish-subscribe: concepts/publish-subscribe.md
      - Delivery guarantees: concepts/delivery-guarantees.md
      - Resilience: concepts/resilience.md
      - Versions and routing: concepts/versions-and-routing.md
      - Service discovery and health: concepts/service-discovery.md
      - Namespaces: concepts/namespaces.md
      - Autoscaling: concepts/autoscaling.md
      - Security model: concepts/security.md
      - Comparison: concepts/comparison.md
      - Glossary: concepts/glossary.md
  - How-to guides:
      - Develop:
          - Call a service: how-to/call-a-service.md
          - Write a service with the SDK: how-to/write-a-service.md
          - Use FastAPI, Flask or Django: how-to/web-frameworks.md
          - Stream responses, uploads and WebSockets: how-to/stream-responses.md
          - Call gRPC services: how-to/call-grpc-services.md
          - Send jobs from a database transaction: how-to/transactional-outbox.md
          - Run jobs on a schedule: how-to/schedule-jobs.md
          - Limit the rate of jobs: how-to/limit-jobs.md
          - Fan out with child jobs: how-to/fan-out-jobs.md
          - Run long jobs: how-to/run-long-jobs.md
          - Run a mesh locally: how-to/run-locally.md
          - Test your services: how-to/test-services.md
          - Check API compatibility: how-to/check-api-compatibility.md
      - Deploy:
          - Install with Helm: how-to/install-with-helm.md
          - Manage certificates: how-to/manage-certificates.md
          - Inject sidecars: how-to/inject-sidecars.md
          - Capture an application's calls: how-to/capture-calls.md
          - Run without Kubernetes: how-to/run-without-kubernetes.md
          - Configure RabbitMQ and Redis: how-to/configure-rabbitmq-and-redis.md
          - Manage credentials: how-to/manage-credentials.md
          - Run several clusters: how-to/run-several-clusters.md
          - Restrict access: how-to/restrict-access.md
          - Send large jobs and events: how-to/send-large-messages.md
          - Production checklist: how-to/production-checklist.md
      - Expose:
          - Run the gateway: how-to/run-the-gateway.md
          - Configure TLS and authentication: how-to/gateway-tls-and-authentication.md
          - Use the Gateway API and Ingress: how-to/gateway-api-and-ingress.md
          - Protect Kubernetes routes: how-to/gateway-policies.md
      - Operate:
          - Release a canary: how-to/release-a-canary.md
          - Manage jobs and dead letters: how-to/operate-jobs.md
          - Autoscale a service: how-to/autoscale.md
          - Enable peer connections: how-to/enable-peer-connections.md
          - Monitor: how-to/monitor.md
          - Respond to alerts: how-to/runbook.md
          - Trace messages: how-to/trace-messages.md
          - Pause and drain: how-to/pause-and-drain.md
          - Back up and restore: how-to/back-up-and-restore.md
          - Upgrade meshq: how-to/upgrade.md
      - Migrate:
          - From RabbitMQ consumers: how-to/migrate-from-rabbitmq.md
          - From Celery: how-to/migrate-from-celery.md
      - Troubleshoot: how-to/troubleshoot.md
  - Reference:
      - Interfaces:
          - CLI: reference/cli.md
          - Sidecar HTTP API: reference/sidecar-api.md
          - Control API: reference/control-api.md
          - Python SDK: reference/sdk.md
          - TestMesh: reference/testing.md
          - Native AMQP messages: reference/amqp-mapping.md
      - Configuration:
          - Environment variables: reference/settings.md
          - mesh.yaml: reference/mesh-yaml.md
          - gateway.yaml: reference/gateway-yaml.md
          - Route policy: reference/route-policy.md
          - Access policy: reference/access-policy.md
          - MeshService: reference/meshservice.md
          - GatewayPolicy: reference/gatewaypolicy.md
          - Kubernetes annotations: reference/annotations.md
          - Helm values: reference/helm-values.md
          - JSON Schemas: schemas/README.md
      - Operations:
          - Metrics and alerts: reference/metrics.md
          - Limits and defaults: reference/limits.md
      - Project:
          - Stable interfaces: reference/stability.md
          - Compatibility: reference/compatibility.md
          - Gateway API conformance: reference/conformance.md
          - Benchmarks: reference/benchmarks.md
          - Changelog: reference/changelog.md
  - Internals:
      - Development guide: internals/development.md
      - Code tour: internals/code-tour.md
      - Broker topology: internals/broker-topology.md
      - The call protocol: internals/calls.md
      - Choosing an instance: internals/instance-choice.md
      - Job limits: internals/job-limits.md
      - Schedules: internals/schedules.md
      - Registry scope: internals/registry-scope.md
      - Lost outcomes: internals/lost-outcomes.md
      - Routing between releases: internals/releases.md
      - Transparent capture: internals/capture.md
      - Streaming: internals/streaming.md
      - Peer connections: internals/peer-connections.md
      - Claim check: internals/claim-check.md
      - Wire formats: internals/wire-formats.md
      - Registry schema: internals/registry-schema.md
      - The simulation: internals/simulation.md
      - Guarantees and their tests: internals/guarantee-tests.md
