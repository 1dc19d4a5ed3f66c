"""What a person does to a page. The controls come from the page, so a new one is tried too."""

from datetime import timedelta

_WEIGHTS = {
    "row": 5,
    "link": 4,
    "swap": 2,
    "dialog": 4,
    "button": 3,
    "fold": 2,
    "menu": 9,
    "choice": 2,
    "select": 1,
    "text": 3,
    "chart": 2,
    "back": 6,
    "forward": 8,
    "refresh": 2,
    "cancel": 12,
    "refusal": 5,
    "colleague": 4,
}
_IN_MENUS = (*["choice"] * 3, "select", "text", "number", "time", "button", "link", "dialog")
_TRIES = 6
"""How many controls are aimed at, since a panel or a menu may cover some."""


class Person:
    """Each action returns whether it could be done, and tells ``say`` what it was."""

    def __init__(self, visitor, rng, say):
        self._visitor, self._tab, self._page = visitor, visitor.tab, visitor.tab.page
        self._rng, self._say = rng, say
        self.clicks = 1
        self.used = None
        """The control that was used last."""

    def do_one_of(self, kinds, others):
        """Return the kind that was done. ``others`` are actions that need no control."""
        actions = {"menu": self._use_menu, "chart": self._drag, "cancel": self._cancel}
        for _ in range(_TRIES):
            controls = self._tab.controls()
            offered = {*others, *(each.kind for each in controls)}
            possible = [kind for kind in _WEIGHTS if kind in offered and kind in (kinds or offered)]
            if not possible:
                break
            (kind,) = self._rng.choices(possible, [_WEIGHTS[each] for each in possible])
            control = self.pick(controls, kind)
            if others[kind]() if kind in others else actions.get(kind, self.use)(control):
                return kind
        return None

    def pick(self, controls, *kinds):
        """Choose a place first, or a long table would get all the attention."""
        fitting = [each for each in controls if each.kind in kinds]
        if not fitting:
            return None
        place = self._rng.choice(sorted({(each.kind, each.place) for each in fitting}))
        return self._rng.choice([each for each in fitting if (each.kind, each.place) == place])

    def use(self, control):
        if control.kind == "select":
            return self._choose_option(control)
        if control.kind in {"text", "number", "time"}:
            return self._type(control)
        return self.click(control, self.clicks)

    def click(self, control, clicks=1):
        point = self._tab.call("aim", control.number)
        if point:
            self._say(f"{'double-click' if clicks == 2 else 'click'} “{control.label}”")
            self._page.mouse.click(point["x"], point["y"], click_count=clicks)
            self.used = control
        return bool(point)

    def go(self, way):
        self._say(f"go {way}")
        self._tab.traverse(way)
        return True

    def let_refresh(self):
        self._say("let the live regions refresh")
        self._tab.call("refresh")
        return True

    def escape(self):
        self._say("press Escape")
        self._page.keyboard.press("Escape")
        return True

    def _cancel(self, control):
        return self.click(control)

    def _choose_option(self, control):
        chosen = self._tab.call("chooseOption", control.number, self._rng.random())
        if chosen:
            self._say(f"choose “{chosen}” for {control.name}")
        return bool(chosen)

    def _type(self, control):
        if control.kind == "time":
            moment = self._visitor.now - timedelta(minutes=self._rng.randrange(-600, 4000))
            text = f"{moment:%Y-%m-%dT%H:%M}"
            self._tab.call("enter", control.number, text)
        else:
            words = ["1", "2", "500"] if control.kind == "number" else self._visitor.words
            text = self._rng.choice(words)
            self._tab.call("selectText", control.number)
            self._page.keyboard.insert_text(text)
        self._say(f"type “{text}” into {control.name}")
        if control.method == "get" and (control.kind == "time" or self._rng.random() < 0.5):
            self._say("and press Enter")
            self._page.keyboard.press("Enter")
        return True

    def _use_menu(self, menu):
        if not self.click(menu):
            return False
        self._tab.settle()
        inside = self._tab.controls(".drop[open]")
        if offered := [kind for kind in _IN_MENUS if any(each.kind == kind for each in inside)]:
            self.use(self.pick(inside, self._rng.choice(offered)))
        return True

    def _drag(self, chart):
        point = self._tab.call("aim", chart.number)
        if point:
            self._say("drag over a chart")
            start, end = (self._rng.uniform(-0.49, 0.49) * point["width"] for _ in range(2))
            self._page.mouse.move(point["x"] + start, point["y"])
            self._page.mouse.down()
            self._page.mouse.move(point["x"] + end, point["y"])
            self._page.mouse.up()
        return bool(point)
