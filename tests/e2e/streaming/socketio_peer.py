"""A Socket.IO server (`serve PORT`), and clients (`call URL`) that use only HTTP long polling."""

import sys
from concurrent.futures import ThreadPoolExecutor

import socketio
import uvicorn

CLIENTS = 20


def serve(port: int) -> None:
    server = socketio.AsyncServer(async_mode="asgi", transports=["polling"])
    server.on("double", lambda _, number: 2 * number)
    uvicorn.run(socketio.ASGIApp(server), port=port, log_level="warning")


def run_session(url: str) -> None:
    with socketio.SimpleClient(reconnection=False) as client:
        client.connect(url, transports=["polling"], wait_timeout=30)
        assert [client.call("double", number, timeout=30) for number in range(5)] == [0, 2, 4, 6, 8]


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(int(sys.argv[2]))
    else:
        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(run_session, [sys.argv[2]] * CLIENTS))
