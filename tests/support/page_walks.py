"""Uses pages at random, and judges them after each step.

A page must say what a fresh load of its address says, apart from errors, unsaved input and what was
opened. Its controls must work, a failed request changes nothing but the error, and a refused form
keeps what was entered. A walk leaves the installation as it was, but for drafts and preferences.
"""

import difflib
from functools import partial
from random import Random
from urllib.parse import unquote, urlsplit

from support.page_actions import Person

STEPS = 7
_MANNERS = {"plainly": 11, "twice": 2, "slow": 3, "down": 2, "busy": 2}
_FAILING = ("down", "busy")
_EVERY_PART = ("page", "opened", "dialog")
_BROKEN = (404, 405, 500)
_TOO_LONG = " ".join(["no such value"] * 400)
_DIFF_LINES = 12


class FaultError(Exception):
    """A page broke a rule."""

    def __init__(self, rule, details=()):
        super().__init__("\n".join([rule, *(f"    {each[:200]}" for each in details)]))


def walk(visitor, seed):
    """Return what went wrong, with the steps that led there, or None."""
    walker = _Walker(visitor, Random(seed))
    try:
        walker.walk()
    except FaultError as fault:
        steps = [f"  {number}. {' '.join(step)}" for number, step in enumerate(walker.steps)]
        return "\n".join([f"Seed {seed}, {visitor.name}: {fault}", *steps])
    return None


def _require_same(rule, expected, found):
    if expected != found:
        diff = difflib.unified_diff(expected, found, n=1, lineterm="")
        raise FaultError(rule, list(diff)[3 : 3 + _DIFF_LINES])


def _address_of(sight):
    return unquote(urlsplit(sight.url)._replace(scheme="", netloc="").geturl())


class _Walker:
    def __init__(self, visitor, rng):
        self.steps = []
        self._visitor, self._tab, self._rng = visitor, visitor.tab, rng
        self._person = Person(visitor, rng, self._say)
        self._sight = None
        self._fresh_loads = {}  # what each address says, until something is written
        self._answers_to_forms = set()  # entries of the history that have no address to load

    def walk(self):
        start = self._rng.choice(self._visitor.starts)
        self.steps.append([f"open {start}"])
        self._tab.begin_at(start)
        self._sight = self._tab.look()
        self._remember_as_fresh()
        for manner in self._rng.choices(list(_MANNERS), list(_MANNERS.values()), k=STEPS):
            self._step(manner)
        self._step("plainly", kinds=["row"])

    def _say(self, words):
        self.steps[-1].append(words)

    def _step(self, manner, kinds=None):
        before, tab = self._sight, self._tab
        self.steps.append([])
        self._person.used, self._person.clicks = None, 2 if manner == "twice" else 1
        is_disturbed = manner in {"slow", *_FAILING}
        if is_disturbed:
            self._say(f"while the server is {manner},")
            tab.call("setNetwork", manner)
        kind = self._person.do_one_of(kinds, self._actions_without_control(manner))
        if manner == "slow":
            self._look()
            self._say("and before it answers")
            tab.call("setNetwork", "overtaking")
            kind = self._person.do_one_of(None, self._actions_without_control(manner))
        if is_disturbed:
            tab.settle()
            tab.call("setNetwork", "fine")
        self._look()
        self._say(f"⇒ {_address_of(self._sight)}")
        self._judge(before, kind, manner)

    def _look(self):
        self._sight = sight = self._tab.look()
        if any(each["method"] != "GET" for each in sight.requests):
            self._fresh_loads.clear()
        if self._tab.errors:
            raise FaultError("A script failed.", self._tab.errors[0].splitlines())
        broken = [str(each) for each in sight.requests if each["status"] in _BROKEN]
        if broken or sight.status in _BROKEN:
            raise FaultError("A control leads to an error.", broken or [f"{sight.status}"])
        return sight

    def _actions_without_control(self, manner):
        sight, person = self._sight, self._person
        actions = {"refresh": person.let_refresh}
        for way, entry in sight.neighbours.items():
            if entry not in self._answers_to_forms:
                actions[way] = partial(person.go, way)
        if sight.has_dialog and self._rng.random() < 0.5:
            actions["cancel"] = person.escape
        if manner == "plainly" and sight.has_form:
            actions["refusal"] = self._have_a_form_refused
        if manner == "plainly" and sight.is_editing and self._has_address():
            actions["colleague"] = self._return_after_a_colleague
        return actions

    # The rules

    def _judge(self, before, kind, manner):
        sight = self._sight
        has_stayed = sight.document == before.document
        if manner in _FAILING and has_stayed and sight.requests:
            self._judge_failure(before)
        if kind == "refresh" and manner != "slow":
            expected, found = before.says(*_EVERY_PART), sight.says(*_EVERY_PART)
            _require_same("A refresh changed the page.", expected, found)
        if kind == "link" and manner == "plainly" and not has_stayed:
            self._remember_as_fresh()
        if self._has_address():
            self._judge_against_fresh_load()
        if manner == "plainly":
            self._judge_effect(before, kind)

    def _judge_failure(self, before):
        sight = self._sight
        if not sight.error:
            raise FaultError("A request failed, and the page does not say so.")
        unsaved = {*before.unsaved, *sight.unsaved}
        expected, found = (
            [_address_of(each), *each.says("page", "dialog", but=unsaved)]
            for each in (before, sight)
        )
        _require_same("A failed request changed more than the error.", expected, found)

    def _judge_against_fresh_load(self):
        sight = self._sight
        key = (sight.url, sight.cookies)
        if key not in self._fresh_loads:
            self._fresh_loads[key] = self._load_afresh()
        expected, found = (
            each.says("page", but=sight.unsaved) for each in (self._fresh_loads[key], sight)
        )
        rule = "The page (+) does not say what a fresh load of its address says (-)."
        _require_same(rule, expected, found)

    def _judge_effect(self, before, kind):
        sight, used = self._sight, self._person.used
        if kind == "cancel" and sight.has_dialog:
            raise FaultError("A dialog stays open.")
        if used is None or sight.error:
            return
        if used.kind == "dialog" and not sight.has_dialog and sight.document == before.document:
            raise FaultError("A button opens no dialog.")
        if used.kind == "row" and used.path not in {urlsplit(sight.url).path, *sight.panel_links}:
            raise FaultError("A row does not open.")
        is_filter = used.kind == "choice" and used.method == "get"
        if is_filter and sight.url == before.url:
            raise FaultError("A choice in a filter does not reach the address.")
        if is_filter and sight.panel_links and not sight.has_open_row:
            raise FaultError("The panel shows a delivery that the chosen list does not have.")

    def _load_afresh(self):
        return self._visitor.fresh.load(self._sight.url)

    def _remember_as_fresh(self):
        self._fresh_loads[self._sight.url, self._sight.cookies] = self._sight

    def _has_address(self):
        return self._sight.entry not in self._answers_to_forms

    # Steps that bring their own rule

    def _have_a_form_refused(self):
        """Fill in some of a form, and put into one field what no field accepts."""
        tab, person = self._tab, self._person
        form = tab.call("unfoldForm", person.pick(tab.controls(), "form").number)
        for _ in range(4):
            if field := person.pick(tab.controls(form), "choice", "select", "text", "number"):
                person.use(field)
                tab.settle()
        inside = tab.controls(form)
        spoiled = person.pick(inside, "text")
        buttons = [each for each in inside if each.kind == "submit"]
        if not (spoiled and buttons):  # a choice may have taken them away
            return True
        entered = tab.call("spoil", spoiled.number, _TOO_LONG)
        self._say(f"type far too much into {spoiled.name}")
        before = self._sight
        if not person.click(buttons[-1]):
            return True
        after, person.used = self._look(), None
        self._fresh_loads.clear()
        statuses = [each["status"] for each in after.requests]
        if after.document != before.document and not after.is_redirected:
            self._answers_to_forms.add(after.entry)
            statuses.append(after.status)
        if max(statuses, default=0) >= 400:
            kept = tab.call("enteredInto", form)
            _require_same("A refused form (+) lost what was entered (-).", entered, kept)
        else:
            self._say("(accepted)")
        return True

    def _return_after_a_colleague(self):
        """Leave a form, and come back after somebody else has saved it with another choice."""
        fresh, url = self._visitor.fresh, self._sight.url

        def toggle():
            fresh.load(url)
            name = fresh.call("toggleAndSave")
            if not fresh.look().is_redirected:
                raise FaultError(f"The form cannot be saved with only {name} changed.")
            self._fresh_loads.clear()
            return name

        self._tab.page.goto(self._visitor.starts[0])
        self._say(f"leave, let a colleague change {toggle()}, and")
        try:
            self._person.go("back")
            self._look()
            self._judge_against_fresh_load()
        finally:
            toggle()
        self._tab.page.goto(url)
        return True
