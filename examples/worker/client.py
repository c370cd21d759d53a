"""client: queues a few tasks every five seconds, and prints their results."""

import time

from meshq import CallError, SyncMesh

with SyncMesh() as mesh:
    while True:
        jobs = {
            "resize": mesh.send("tasks", "POST /resize", {"width": 800, "height": 600}),
            "divide": mesh.send("tasks", "POST /divide", {"what": 1, "by": 0}),
            "remind": mesh.send("tasks", "POST /remind", {"what": "drink tea"}, delay=1),
            "fetch": mesh.send("tasks", "POST /fetch", {"url": "https://example.com"}),
        }
        for name, job in jobs.items():
            try:
                print(f"{name:7} {job.result(timeout=60)}", flush=True)
            except CallError as error:  # also raised on a timeout, while the task continues
                print(f"{name:7} failed: {error.detail}", flush=True)
        time.sleep(5)
