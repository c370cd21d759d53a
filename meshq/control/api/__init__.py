"""The control API's HTTP layer: FastAPI routers, their models, and authorisation."""
