"""`/v1/jobs`. `handler` routes a request, `waits` decides when to answer it, and `sent_jobs` reads the job."""
