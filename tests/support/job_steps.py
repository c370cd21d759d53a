"""Runs a short story about a few jobs, given as steps, and reports what the apps and the operator have seen.

`front` sends the jobs to `work`, which makes two attempts of up to 30 s, 20 s apart. Times are rounded down to 10 s.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from tests.support.harness import AppRequest, Harness, Pod

SETTINGS = {"MESHQ_ORDERED": "1", "MESHQ_APP_CONCURRENCY": "4", "MESHQ_APP_TIMEOUT": "30s", "MESHQ_RETRY": "2:20s"}

Step = Callable[["Story"], Awaitable[object]]


@dataclass(frozen=True)
class Send:
    """A submission, and how the handler treats its job."""

    name: str
    delay: int = 0
    deadline: int = 0
    """The seconds from the submission."""
    idempotency_key: str = ""
    unique_key: str = ""
    ordering_key: str = ""
    priority: str = ""
    has_callback: bool = False
    since_version: str = "1.0.0"
    """Earlier releases respond to the job and to its callback with 404."""
    statuses: tuple[int, ...] = ()
    """The first responses. Later ones are 200."""
    seconds: int = 0
    saves_checkpoint: bool = False
    child: Send | None = None
    awaits_child: bool = True
    waits: int = 0
    """The timeout of its wait for `approval`, which follows its child."""

    async def __call__(self, story: Story) -> None:
        await story.submit(story.front, self)


class Story:
    """The pods, and the log of their jobs."""

    def __init__(self, harness: Harness, front: Pod) -> None:
        self.harness = harness
        self.front = front
        self.log: list[str] = []
        self.ids: dict[str, str] = {}
        self.workers: dict[str, Pod] = {}
        self._jobs: dict[str, Send] = {}
        self._senders: dict[str, Pod] = {}
        self._statuses: dict[str, list[int]] = {}
        self._started_at = harness.now

    @classmethod
    async def run(cls, harness: Harness, steps: list[Step]) -> Story:
        story = cls(harness, await harness.start("front"))
        story.front.app.handler = partial(story.receive, story.front, "1.0.0")
        await deploy("1.0.0")(story)
        for step in [*steps, wait(30)]:
            await step(story)
            await asyncio.sleep(0.3)  # the sidecars write their updates to job records in batches
        return story

    def note(self, text: str) -> None:
        self.log.append(f"{int(self.harness.now - self._started_at) // 10 * 10}: {text}")

    async def get_state(self, name: str) -> str:
        return str((await self._senders[name].job(self.ids[name]))["state"])

    async def submit(self, sender: Pod, job: Send, parent_id: str = "") -> None:
        headers = {
            "Prefer": "respond-async",
            "X-Name": job.name,
            "Meshq-Delay": job.delay and f"{job.delay}s",
            "Meshq-Deadline": job.deadline and self.harness.now_ms + 1000 * job.deadline,
            "Idempotency-Key": job.idempotency_key,
            "Meshq-Unique-Key": job.unique_key,
            "Meshq-Key": job.ordering_key,
            "Meshq-Priority": job.priority,
            "Meshq-Callback": job.has_callback and f"/{job.name}",
            "Meshq-Parent": parent_id,
        }
        self._jobs[job.name] = job
        self._senders[job.name] = sender
        self._statuses.setdefault(job.name, list(job.statuses))
        response = await sender.call("work", "POST /", headers={k: str(v) for k, v in headers.items() if v})
        if response.status == 202:
            self.ids[job.name] = response.json()["id"]
        else:
            self.note(f"{job.name} is rejected with {response.status}")

    def receive(self, pod: Pod, version: str, request: AppRequest) -> None:
        job = self._jobs[request.headers.get("X-Name") or request.target.removeprefix("/")]
        if version < job.since_version:
            request.respond(404)
        elif "Meshq-Job-State" in request.headers:
            self.note(f"{job.name} calls back as {request.headers['Meshq-Job-State']}")
            request.respond()
        else:
            request.on_disconnect(self.harness.spawn(self._work(pod, job, request)).cancel)

    async def _work(self, pod: Pod, job: Send, request: AppRequest) -> None:
        checkpoint_path = f"/v1/jobs/{request.id}/checkpoint"
        has_checkpoint = (await pod.api(f"GET {checkpoint_path}")).status == 200
        values = (await pod.api(f"GET /v1/jobs/{request.id}/values")).json() if job.waits else {}
        approval = f" with {values['approval'] or 'a timeout'}" if values else ""
        self.note(f"{job.name} {'resumes' if has_checkpoint else 'starts'}{approval}")
        if job.saves_checkpoint:
            await pod.api(f"PUT {checkpoint_path}", json=1)
        if job.child:
            await self.submit(pod, job.child, parent_id=request.id)
        if job.child and job.awaits_child and job.child.name in self.ids:
            await pod.api(f"GET /v1/jobs/{self.ids[job.child.name]}/result", headers={"Prefer": "wait=3600"})
        if job.waits and not values:
            request.respond(429, headers={"Meshq-Wait": f"approval={job.waits}s"})
            return
        await asyncio.sleep(job.seconds)
        statuses = self._statuses[job.name]
        request.respond(statuses.pop(0) if statuses else 200)


def wait(seconds: int) -> Step:
    return lambda _: asyncio.sleep(seconds)


def limit(**entry: Any) -> Step:
    return lambda story: story.harness.set_route("work", limits=[entry])


def split(weights: dict[str, int]) -> Step:
    subsets = [{"match": {"version": version}, "weight": weight} for version, weight in weights.items()]
    return lambda story: story.harness.set_route("work", split=subsets)


def deploy(version: str, service: str = "work") -> Step:
    """Start another release. A release of `front` sends the later jobs."""

    async def step(story: Story) -> None:
        pod = await story.harness.start(service, version, **SETTINGS)
        pod.app.handler = partial(story.receive, pod, version)
        if service == "work":
            story.workers[version] = pod
        else:
            story.front = pod

    return step


def stop(version: str) -> Step:
    return lambda story: story.workers[version].terminate()


def cancel(name: str) -> Step:
    """Cancel a job as its sender."""

    async def step(story: Story) -> None:
        response = await story.front.api(f"DELETE /v1/jobs/{story.ids[name]}")
        if response.status >= 400:
            story.note(f"the cancellation is rejected with {response.status}")

    return step


def signal(name: str) -> Step:
    """Approve a job at the latest release."""

    async def step(story: Story) -> None:
        *_, pod = story.workers.values()
        response = await pod.api(f"PUT /v1/jobs/{story.ids[name]}/values/approval", json="a signal")
        if response.status >= 400:
            story.note(f"the signal is rejected with {response.status}")

    return step


def command(*arguments: str) -> Step:
    """Run `meshq`. The last argument is the name of a job."""

    async def step(story: Story) -> None:
        *words, name = arguments
        if (await story.harness.cli(*words, story.ids[name])).code:
            story.note("the command fails")

    return step


def replay(name: str, *options: str) -> Step:
    return command("dead", "replay", *options, name)
