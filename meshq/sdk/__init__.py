"""The client SDK: `from meshq import Mesh, Service, Problem`. It talks to the sidecar on localhost and to nothing else.

The modules: mesh and ticket (calling), service and context (being called), server, asgi and middleware (serving
over the link), sync (calling without asyncio), bodies, problem and operation (encoding), transport/ (connections to the sidecar).
"""
