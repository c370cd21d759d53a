"""The screen of `meshq top`. It uses the terminal's own colours, light or dark, and can be read without any."""

import asyncio
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, ClassVar

from rich.text import Text
from textual import events, work
from textual.app import App, ComposeResult
from textual.binding import Binding, BindingType
from textual.message import Message
from textual.screen import ModalScreen
from textual.widget import Widget
from textual.widgets import Footer, Input, Static

from meshq.cli.client import MeshAway, Reach, RequestFailed
from meshq.cli.connect import ask, request, segment
from meshq.cli.output import as_text
from meshq.cli.tables import UNKNOWN, clean, note
from meshq.cli.top import views
from meshq.cli.top.feed import AGAIN, Overview, Record, Told, follow, records
from meshq.cli.top.views import INSTANCES, PROBLEMS, QUEUES, SERVICES, TOPICS, VIEWS, Chosen, View
from meshq.core.http import HttpRequest
from meshq.core.protocol.dead_letters import LOST_TOPIC
from meshq.core.protocol.topology import LOST
from meshq.core.units import counted

ORDER_SECONDS = 120.0


class News(Message):
    def __init__(self, told: Told) -> None:
        super().__init__()
        self.told = told


class Rows(Widget):
    """A table that draws only its visible rows."""

    can_focus = True

    def __init__(self) -> None:
        super().__init__()
        self.view: View = SERVICES
        self.found: list[Record] = []
        self.empty = ""
        """Shown when there are no rows."""
        self.sort = 0
        self.at = 0
        """The index of the selected row."""
        self._first = 0

    def show(self, view: View, found: list[Record], sort: int, empty: str) -> None:
        """The selection follows its row to the new position."""
        chosen = self.chosen if view is self.view else None
        self.view, self.found, self.sort, self.empty = view, found, sort, empty
        places = [number for number, row in enumerate(found) if chosen is not None and row["key"] == chosen["key"]]
        self.move(places[0] if places else min(self.at, len(found) - 1) if chosen else 0)

    @property
    def chosen(self) -> Record | None:
        return self.found[self.at] if self.at < len(self.found) else None

    def move(self, to: int) -> None:
        self.at = max(0, min(to, len(self.found) - 1))
        room = max(1, self.size.height - 1)
        self._first = max(0, min(max(self._first, self.at - room + 1), self.at, len(self.found) - room))
        self.refresh()

    def render(self) -> Text:
        visible = self.found[self._first : self._first + max(1, self.size.height - 1)]
        if not visible:
            return Text(self.empty)
        heading, *lines = as_text(views.as_table(self.view, visible, self.sort), " ").split("\n", allow_blank=True)
        for number, line in enumerate(lines, self._first):
            line.truncate(self.size.width, pad=True)
            if number == self.at:
                line.stylize("reverse")
        return Text("\n", no_wrap=True, overflow="crop").join([heading, *lines])

    def on_resize(self) -> None:
        self.move(self.at)

    def on_click(self, event: events.Click) -> None:
        if event.y:
            self.move(self._first + event.y - 1)


class Confirmation(ModalScreen[bool]):
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("y", "dismiss(True)", "yes"),
        Binding("n,escape", "dismiss(False)", "no"),
    ]

    def __init__(self, text: str) -> None:
        super().__init__()
        self._text = text

    def compose(self) -> ComposeResult:
        yield Static(Text(f"{self._text}\n\ny  yes     n  no"), id="question")


class Top(App[None]):
    ENABLE_COMMAND_PALETTE = False
    CSS = """
    Screen, Rows, Static, Input, Footer { background: ansi_default; color: ansi_default; }
    #head { height: 2; }
    Rows { height: 1fr; }
    #detail { height: auto; max-height: 5; }
    Input { height: 1; border: none; padding: 0; display: none; }
    Input.shown { display: block; }
    Confirmation { align: center middle; background: ansi_default; }
    #question { width: auto; max-width: 76; height: auto; border: solid ansi_default; padding: 1 2; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        *(Binding(str(number), f"view({number - 1})", view.name, show=False) for number, view in enumerate(VIEWS, 1)),
        Binding("up,k", "move(-1)", show=False),
        Binding("down,j", "move(1)", show=False),
        Binding("pageup", "page(-1)", show=False),
        Binding("pagedown", "page(1)", show=False),
        Binding("home", "move(-1000000)", show=False),
        Binding("end", "move(1000000)", show=False),
        Binding("enter", "open", "open"),
        Binding("escape", "leave", "back"),
        Binding("slash", "filter", "filter", key_display="/"),
        Binding("s", "sort(1)", "sort"),
        Binding("S", "sort(-1)", show=False),
        Binding("p", "order('pause')", "pause"),
        Binding("u", "order('resume')", "resume"),
        Binding("d", "order('drain')", "drain"),
        Binding("r", "replay", "replay dead"),
        Binding("q", "quit", "quit"),
    ]

    def __init__(self, way: Reach) -> None:
        super().__init__(ansi_color=True)
        self.theme = "ansi-dark"
        self._way = way
        self._overview = Overview()
        self._view = SERVICES
        self._chosen = Chosen()

    def compose(self) -> ComposeResult:
        yield Static(id="head")
        yield Rows()
        yield Static(id="detail")
        yield Input(placeholder="show only rows with this text", compact=True)
        yield Footer(compact=True)

    def on_mount(self) -> None:
        self.query_one(Rows).focus()
        # Not in the loop's executor, whose threads are joined at exit: this thread blocks until the next event.
        threading.Thread(target=self._follow, daemon=True).start()

    def _follow(self) -> None:
        for told in follow(self._way):
            if not self.post_message(News(told)):
                return

    def on_news(self, news: News) -> None:
        self._overview.take(news.told)
        self._draw()

    def _draw(self) -> None:
        if not self.query(Rows):
            return  # the app is closing, and its widgets are gone already
        found = views.rows(self._view, self._overview, self._chosen)
        empty = views.why_empty(self._view, self._overview, self._chosen)
        self.query_one(Rows).show(self._view, found, self._chosen.sort, empty)
        self.query_one("#head", Static).update(self._head(len(found)))
        self.query_one("#detail", Static).update(self._detail())
        self.refresh_bindings()

    def _head(self, many: int) -> Text:
        mesh = self._overview.of("mesh").get("mesh", Record())
        problems = self._overview.of("problems")
        head = Text(no_wrap=True, overflow="ellipsis")
        head.append(f"mesh {clean(str(mesh['name'] or UNKNOWN))}  ", "bold")
        if self._overview.away:
            head.append(f"old figures: {clean(self._overview.away)}", "red")
        elif problems:
            bad = any(problem["severity"] == "bad" for problem in problems.values())
            head.append(f"{counted(len(problems), 'problem')} (4 shows them)", "red" if bad else "yellow")
        else:
            head.append("nothing is wrong" if mesh else "asking the control API")
        head.append("\n")
        for number, view in enumerate(VIEWS, 1):
            head.append(f"{number} {view.name}", "bold reverse" if view is self._view else "")
            head.append("  ")
        only = f" of {self._chosen.only}" if self._chosen.only else ""
        filtered = f" with {self._chosen.filter!r}" if self._chosen.filter else ""
        head.append(f"{counted(many, 'row')}{only}{filtered}", "dim")
        return head

    def _detail(self) -> Text:
        row = self.query_one(Rows).chosen
        if row is not None and self._view is INSTANCES:
            return Text(note(row, datetime.now(UTC)))
        if row is not None and self._view is PROBLEMS:
            return Text(clean(" ".join(filter(None, (row["detail"], row["todo"])))))
        return Text()

    # --- what is shown ------------------------------------------------------------------------------------------------------

    def _go(self, view: View, only: str = "") -> None:
        self._view, self._chosen = view, Chosen(only=only)
        box = self.query_one(Input)
        with self.prevent(Input.Changed):
            box.value = ""
        box.remove_class("shown")
        self.query_one(Rows).focus()
        self._overview.known.pop("instances", None)  # they may be those of another service
        self._look_at_instances()
        self._draw()

    def action_view(self, number: int) -> None:
        self._go(VIEWS[number])

    def action_open(self) -> None:
        row = self.query_one(Rows).chosen
        if row is None:
            return
        if self._view is SERVICES:
            self._go(INSTANCES, row["of"])
        elif self._view is TOPICS:
            self._go(QUEUES, row["of"])
        elif self._view is PROBLEMS:
            self._go(*((INSTANCES, row["service"]) if row["service"] else (TOPICS, row["topic"] or "")))

    def action_leave(self) -> None:
        self._go({QUEUES.name: TOPICS, INSTANCES.name: SERVICES}.get(self._view.name, self._view))

    def action_move(self, by: int) -> None:
        rows = self.query_one(Rows)
        rows.move(rows.at + by)
        self.query_one("#detail", Static).update(self._detail())

    def action_page(self, by: int) -> None:
        self.action_move(by * max(1, self.query_one(Rows).size.height - 2))

    def action_sort(self, by: int) -> None:
        self._chosen = self._chosen._replace(sort=(self._chosen.sort + by) % len(self._view.columns))
        self._draw()

    def action_filter(self) -> None:
        box = self.query_one(Input)
        box.add_class("shown")
        box.focus()

    def on_input_changed(self, event: Input.Changed) -> None:
        self._chosen = self._chosen._replace(filter=event.value)
        self._draw()

    def on_input_submitted(self) -> None:
        self.query_one(Input).remove_class("shown")
        self.query_one(Rows).focus()

    @work(exclusive=True, group="instances")
    async def _look_at_instances(self) -> None:
        """Polls while instances are on the screen. It pauses longer after a slow answer, to spare a large mesh."""
        while self._view is INSTANCES:
            begun = time.monotonic()
            await self._ask_for_instances(self._chosen.only)
            await asyncio.sleep(max(AGAIN, time.monotonic() - begun))

    async def _ask_for_instances(self, service: str) -> None:
        asked = request("GET", "/v1/instances", service=service or None)
        try:
            found = await asyncio.to_thread(ask, self._way, asked)
        except (MeshAway, RequestFailed) as error:
            self.notify(str(error), severity="error", markup=False)
            return
        named = {f"{row['service']}/{row['id']}": row for row in records(found)}
        self._overview.known["instances"] = {key: Record(row, key=key, of=row["service"]) for key, row in named.items()}
        self._draw()

    # --- what changes the mesh ----------------------------------------------------------------------------------------------

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool:
        """Hides the keys that do nothing in this view."""
        return {
            "order": self._view is INSTANCES,
            "replay": self._view is TOPICS,
            "open": self._view in (SERVICES, TOPICS, PROBLEMS),
            "leave": bool(self._chosen.only or self._chosen.filter),
        }.get(action, True)

    def action_order(self, what: str) -> None:
        row = self.query_one(Rows).chosen
        if row is None:
            return
        meaning = {
            "pause": "It finishes what it has and takes nothing more, until you resume it.",
            "resume": "It takes messages again.",
            "drain": "It finishes what it has and takes nothing more until its process is restarted.",
        }[what]
        path = f"/v1/instances/{segment(row['id'])}/{what}"
        order = request("POST", path, {}, service=row["service"])
        self._change(
            f"{what} {row['service']}/{row['id']}?\n{meaning}", order, lambda said: f"{row['id']} is {said['state']}"
        )

    def action_replay(self) -> None:
        row = self.query_one(Rows).chosen
        if row is None or not row["dead"]:
            self.notify("it has no dead letters")
            return
        topic = LOST_TOPIC if row["key"] == LOST else row["key"]
        order = request("POST", f"/v1/dead/{segment(topic)}/replay", {"all": True})
        self._change(
            f"replay {row['dead']:,} dead letters of {topic}?\nEach goes back to its queue and is tried again.",
            order,
            lambda said: f"{said['done']:,} replayed, {said['kept']:,} kept",
        )

    @work
    async def _change(self, question: str, order: HttpRequest, say: Callable[[Any], str]) -> None:
        if not await self.push_screen_wait(Confirmation(question)):
            return
        try:
            said = await asyncio.to_thread(ask, self._way, order, ORDER_SECONDS)
        except (MeshAway, RequestFailed) as error:
            self.notify(str(error), severity="error", markup=False)
        else:
            self.notify(say(said), markup=False)
            self._look_at_instances()
