"""web: serves the page. It is a separate service, so that opening the page does not start the model."""

from starlette.staticfiles import StaticFiles

app = StaticFiles(directory="static", html=True)
