"""`meshq top`: services, queues and instances live, on the whole terminal."""

import sys

from meshq.cli.connect import build_request, open_client, request_json
from meshq.cli.exit_codes import EXIT_USAGE, exit_with_error
from meshq.cli.output import ControlUrl


def top(control: ControlUrl = None) -> None:
    """Show services, queues and instances live.

    It takes the whole terminal; elsewhere use `meshq queues --watch`. Keys: 1 to 4 choose what is shown, Enter opens a row, Escape
    goes back, / filters, s sorts. On an instance p pauses, u resumes and d drains; on a queue r replays its dead letters. Each asks
    first.
    """
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        exit_with_error(EXIT_USAGE, "top needs a terminal: use `meshq queues --watch`, also with -o json")
    with open_client(control) as client:
        request_json(client, build_request("GET", "/v1/status"))
        from meshq.cli.top.screen import TopApp

        TopApp(client).run()
