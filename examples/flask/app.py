"""guestbook: a Flask app that checks entries for rude words by calling another service.

Its views serve both browsers and other services. The sidecar posts events to the view that mesh.yaml names.
"""

from flask import Flask, abort, request

from meshq import CallError, SyncMesh

app = Flask(__name__)
mesh = SyncMesh()
entries: list[str] = []


@app.get("/")
def show() -> list[str]:
    return entries


@app.post("/")
def write() -> tuple[dict[str, str], int]:
    text = request.get_data(as_text=True)
    try:
        rude = mesh.call("words", "POST /check", {"text": text}, timeout=5)["rude"]
    except CallError as error:  # words rejected the call, failed or timed out
        abort(error.status, error.detail)
    if rude:
        abort(422, f"not in this book: {', '.join(rude)}")
    entries.append(text)
    return {"written": text}, 201


@app.get("/count")
def count() -> dict[str, int]:
    return {"entries": len(entries)}


@app.post("/on/banned")
def erase() -> tuple[str, int]:
    word = request.get_json()["word"]
    entries[:] = [entry for entry in entries if word not in entry.lower().split()]
    return "", 204
