"""A service's handlers as an ASGI or WSGI application."""
