"""Rate and concurrency limits for jobs (docs/internals/jobs.md#job-limits).

With a limit of one job per tenant, a tenant's 1,000 waiting jobs must not fill the prefetch and block everybody else.
So a job that may not start leaves its work queue for the service's *held queue*, and is then called *held*:

    work queue --> limiter --(within the limits)--> app
        ^             |
        |             v (over a limit)
    dispatcher <-- held queue

One sidecar per service, the *dispatcher*, returns each held job when it can start, which is called *waking* it.
Read `limiter`, `dispatcher`, `lanes` and `turns` in that order. `sorter` and `window` also keep a busy app fair.
"""
