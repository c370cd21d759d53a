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
extra_javascript: [vendor/mermaid/mermaid.tiny.js]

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
  - Home:
      - Overview: index.md
      - Install: install.md
  - Mesh an app:
      - Mesh an existing app: mesh/index.md
      - Inject sidecars: mesh/inject-sidecars.md
      - Capture calls: mesh/capture-calls.md
      - Ingress controllers: mesh/ingress-controllers.md
      - Request-reply calls: mesh/request-reply.md
      - Streams, WebSockets and gRPC: mesh/streaming.md
      - Versions and canaries: mesh/versions.md
      - Run the gateway: mesh/gateway.md
      - Gateway API and Ingress: mesh/gateway-api.md
  - Run jobs:
      - Run jobs and workers: jobs/index.md
      - Job lifecycle: jobs/lifecycle.md
      - Schedules, limits, fan-out and long jobs: jobs/patterns.md
      - "Tutorial: document search": jobs/document-search.md
      - Migrate from Celery: jobs/migrate-from-celery.md
  - Publish events:
      - Publish events: events/index.md
      - Subscriptions: events/subscriptions.md
      - Transactional outbox: events/transactional-outbox.md
      - Migrate from RabbitMQ consumers: events/migrate-from-rabbitmq.md
  - Operate:
      - Operate meshq: operate/index.md
      - Installation options: operate/deploy.md
      - Platforms and network plugins: operate/platforms.md
      - RabbitMQ and Redis: operate/rabbitmq-and-redis.md
      - Object store for large messages: operate/object-store.md
      - Access, credentials and certificates: operate/access.md
      - Autoscaling: operate/autoscaling.md
      - Monitor and trace: operate/monitor.md
      - Troubleshoot: operate/troubleshoot.md
      - Respond to alerts: operate/runbook.md
      - Pause, drain and back up: operate/maintenance.md
      - Upgrade: operate/upgrade.md
  - Develop:
      - Local quickstart: develop/index.md
      - Tutorial: develop/tutorial.md
      - Write a service with the SDK: develop/write-a-service.md
      - Run and test services: develop/test-services.md
  - Concepts:
      - Architecture: concepts/architecture.md
      - Delivery guarantees: concepts/delivery-guarantees.md
      - Resilience: concepts/resilience.md
      - Service discovery and health: concepts/service-discovery.md
      - Security model: concepts/security.md
      - Comparison: concepts/comparison.md
      - Glossary: concepts/glossary.md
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
          - JSON Schemas: reference/schemas/README.md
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
      - Routing: internals/routing.md
      - Jobs: internals/jobs.md
      - Registry: internals/registry.md
      - Transparent capture: internals/capture.md
      - Streaming: internals/streaming.md
      - Memory: internals/memory.md
      - Peer connections: internals/peer-connections.md
      - Claim check: internals/claim-check.md
      - Wire formats: internals/wire-formats.md
      - The simulation: internals/simulation.md
      - Guarantees and their tests: internals/guarantee-tests.md
