"""Records how far a running job has got.

A job that has saved a new checkpoint or value has *advanced*. Its earlier failures then no longer count toward its retry
limit, so that a long job survives any number of them as long as it moves on.
"""

from msgspec.structs import replace

from meshq.core.jobs.record import (
    Progress,
)
from meshq_sidecar.inbound.jobs.leases import JobLeases
from meshq_sidecar.inbound.jobs.tracked_job import RunningAttempt, TrackedJob


class JobProgress:
    """Writes the progress of the running jobs to their records."""

    def __init__(self, *, job_leases: JobLeases) -> None:
        self._job_leases = job_leases

    def on_progress(self, message_id: str, progress: Progress) -> None:
        """Record the progress of the running job with this ID, if there is one."""
        job = self._job_leases.find_running(message_id)
        if job is not None and job.lease_report is not None:
            self._job_leases.report(
                job, replace(job.lease_report, progress_percent=progress.percent, progress_message=progress.message)
            )

    def offer_checkpoint(self, job: TrackedJob, json_text: str) -> bool:
        """Return whether a checkpoint differs from the attempt's previous one, even if it cannot be stored."""
        assert job.attempt is not None
        is_new = json_text != job.attempt.last_offered
        job.attempt.last_offered = json_text
        return is_new

    def on_checkpoint_saved(self, job: TrackedJob, json_text: str, replaced_text: str) -> None:
        """Record whether the job has advanced, so that this also counts after a crash."""
        running = job.attempt
        assert running is not None
        if running.resumed_from is None:
            running.resumed_from = replaced_text
        running.has_new_checkpoint = json_text != running.resumed_from
        self._report_advance(job, running)

    def on_value_saved(self, job: TrackedJob) -> None:
        assert job.attempt is not None
        job.attempt.has_new_value = True
        self._report_advance(job, job.attempt)

    def _report_advance(self, job: TrackedJob, running: RunningAttempt) -> None:
        if running.has_predecessor and job.lease_report and job.lease_report.has_advanced != running.has_advanced:
            excused = running.excused_request.durable_options.excused_failures
            self._job_leases.report(
                job, replace(job.lease_report, has_advanced=running.has_advanced, excused_failures=excused)
            )
