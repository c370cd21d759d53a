"""The client SDK: `from meshq import Mesh, Service, Problem`. It connects only to the sidecar on localhost.

- Calling services: `mesh`, `streaming`, `job`, `retry`, and `sync` for code without asyncio.
- Handling calls and events: `service`, `subscriptions`, `endpoints`, `batching`, `context`, `progress` and `propagation`.
- Serving an application over the link: `server`, `asgi` and `middleware`.
- Encoding: `requests`, `reply`, `bodies`, `operation`, `events` and `errors`.
- Connections to the sidecar: `transport`.
"""
