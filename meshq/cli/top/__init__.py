"""`meshq top`: services, queues and instances live, on the whole terminal."""

import sys

from meshq.cli.connect import ask, reached, request
from meshq.cli.exit_codes import WRONG_USAGE, leave
from meshq.cli.output import ControlUrl


def top(control: ControlUrl = None) -> None:
    """Show services, queues and instances live.

    It takes the whole terminal; elsewhere use `meshq queues --watch`. Keys: 1 to 4 choose what is shown, Enter opens a row, Escape
    goes back, / filters, s sorts. On an instance p pauses, u resumes and d drains; on a queue r replays its dead letters. Each asks
    first.
    """
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        leave(WRONG_USAGE, "top needs a terminal: use `meshq queues --watch`, also with -o json")
    with reached(control) as way:
        ask(way, request("GET", "/v1/status"))
        from meshq.cli.top.screen import Top

        Top(way).run()
