"""reports: builds the report for one scheduled run."""

from datetime import UTC, datetime
from typing import Annotated

from fastapi import Body

from meshq import Service

reports = Service("reports", version="1.0.0")


@reports.post("/daily", status_code=204)
async def build_daily_report(run: Annotated[str, Body(embed=True, pattern=r"-\d{8}$")]) -> None:
    # Kubernetes ends the Job's name with the scheduled time, in minutes since 1970.
    scheduled_at = datetime.fromtimestamp(60 * int(run[-8:]), UTC)
    print(f"building the report for {scheduled_at:%Y-%m-%d %H:%M}", flush=True)


if __name__ == "__main__":
    reports.run()
