"""The client SDK: `from meshq import Mesh, Service, Problem`. It connects only to the sidecar on localhost.

- Calling services: `mesh`, `streaming`, `job`, `output_stream`, `retry`, `views`, and `sync` for code without asyncio.
- Handling calls and events: `service`, `subscriptions`, `endpoints`, `route_options`, `binary_routes`, `raw_bodies`,
  `batching`, `context`, `progress`, `output`, `cause`, `propagation` and `tracing`.
- Jobs that wait: `steps`, `step_coverage` and `job_values`.
- Serving an application over the link: `server`, `asgi`, `websocket` and `middleware`.
- Encoding: `requests`, `reply`, `bodies`, `round_trip`, `operation`, `events`, `times` and `errors`.
- Connections to the sidecar: `transport`.
"""
