"""Reads pages as a person does, and says where one breaks a rule of the dashboard.

Each function yields its findings as sentences.
"""

import html
import re
from collections import Counter
from typing import NamedTuple
from urllib.parse import parse_qs, urlsplit

from support.waiting import LIMIT

STATE_WORDS = (
    *("queued", "in flight", "waiting to retry", "waiting for the endpoint", "on hold", "paused"),
    *("retrying", "delivered", "dead letter", "discarded"),
)
_COUNTS_SOMETHING_ELSE = re.compile(
    r"\b(attempts?|(?<!to )retry|retries|stages?|times?|entr(y|ies)|replays?"
    r"|expired leases?|subscriptions?)\b"
)
_UNIT = r" ?%| ?(ms|s|min|h|d|an? (minute|hour|day|week|month))\b"
_COUNT = re.compile(rf"(?:^|: |\+|All )(\d[\d,]*)(?![\d,.:/-]|{_UNIT})")
_LISTS = ("/deliveries", "/dlq", "/events")
_LINKS_PER_TABLE = 6

_READ_LINKS = """() => [...document.querySelectorAll("main a[href], .side a[href]")]
  .filter((link) => !link.closest("svg, [hidden]"))
  .map((link) => {
    const text = (node) => (node?.textContent ?? "").replace(/\\s+/g, " ").trim();
    const cell = link.closest("td");
    const table = link.closest(".numbers-of");
    const labels = [
      link.matches(".value") && link.closest(".tile").querySelector(".name"),
      link.matches(".value") && link.closest(".tile").querySelector(".unit"),
      cell && cell.closest("table").tHead?.rows[0].cells[cell.cellIndex],
      table?.querySelector("caption"),
      link.closest(".shares ul")?.previousElementSibling,
    ];
    return [link.href, text(link), labels.filter(Boolean).map(text).join(" "), table?.id ?? ""];
  })"""
_READ_FACTS = """() => {
  const copy = document.querySelector("main").cloneNode(true);
  const moving = "time, [data-since], [data-due], svg, form.filters, [hidden], .numbers-of";
  for (const each of copy.querySelectorAll(moving)) each.remove();
  for (const each of copy.querySelectorAll("*")) each.append(" ");
  const drifting = /[\\d.,]+ (ms|s|min|h|d|an? (minute|hour|day|week|month))\\b/g;
  return copy.textContent.replace(/\\s+/g, " ").replace(drifting, "");
}"""


class Opened(NamedTuple):
    """What a list says that it has, and the word that each of its rows carries."""

    count: int
    words: Counter
    is_whole: bool
    figure: int | None = None  # the 152 of "152 retries in 38 deliveries"
    has_expired: bool = False  # it says that the daily counts have more

    def accounts_for(self, count):
        is_explained = self.has_expired and self.count < count
        return self.count == count or is_explained or not self.is_whole


def open_list(page, url):
    text = " ".join(page.request.get(url).text().split())
    if "/portal/" in url:  # its log has no count
        return Opened(text.count('data-testid="line"'), Counter(), "Older events" not in text)
    summary = text.partition('data-testid="list-count"')[2].partition("</span>")[0]
    count = re.search(r"([\d,]+) (?:match|deliver(?:y|ies)\.)", summary)
    if "unsent=1" in url:
        count = re.search(r"([\d,]+) events? here", summary)
    figure = re.search(r"([\d,]+) [a-z ]+ in [\d,]+ deliver", summary)
    words = re.findall(r'<td class="outcome two"> ?<span> ?([^<]+?) ?<', text)
    called = Counter(html.unescape(each).lower() for each in words)
    return Opened(
        to_number(count[1]) if count else 0,
        called,
        "stopped early" not in summary,
        figure and to_number(figure[1]),
        "outcome=" in url and "is no longer kept" in text,
    )


def to_number(text):
    return int(text.replace(",", ""))


def _state_word_of(text):
    if "retrying or waiting" in text:  # it stands for several
        return None
    return next((word for word in STATE_WORDS if re.search(rf"\b{word}s?\b", text.lower())), None)


# A count equals its rows, and one word means one thing.


def judge_counts(page, path):
    """Follow each count on a page, and each tab that is named after a state."""
    page.goto(path)
    followed = Counter()
    for url, text, label, table in page.evaluate(_READ_LINKS):
        if not urlsplit(url).path.endswith(_LISTS):
            continue
        count = _COUNT.search(text)
        word = _state_word_of(text) or _state_word_of(label)
        followed[table] += 1
        if not (count or word) or (table and followed[table] > _LINKS_PER_TABLE):
            continue
        opened = open_list(page, url)
        where = f"{path}: “{label} {text}”"
        if count and opened.figure:
            if opened.figure != to_number(count[1]):
                yield f"{where} opens a list of {opened.figure}"
        elif count and _COUNTS_SOMETHING_ELSE.search(f"{label} {text}".lower()):
            if bool(opened.count) != bool(to_number(count[1])):
                yield f"{where} opens {opened.count} rows"
        elif count and not opened.accounts_for(to_number(count[1])):
            yield f"{where} opens {opened.count} rows"
        is_of_now = "counted" not in parse_qs(urlsplit(url).query)
        if word and is_of_now and set(opened.words) - {word}:
            yield f"{where} opens rows that are called {' and '.join(opened.words)}"
    yield from _judge_backlog(page, path)
    yield from _judge_shares(page, path)


def _judge_backlog(page, path):
    for tile in page.get_by_test_id("tile-backlog").all():
        total = to_number(tile.locator(".value").inner_text())
        parts = re.findall(r"\d[\d,]*", tile.locator(".parts").inner_text())
        if total != sum(map(to_number, parts)):
            yield f"{path}: a backlog of {total} has the parts {parts}"


def _judge_shares(page, path):
    for text in page.get_by_test_id("success").locator("p").all_inner_texts():
        if "attempts" not in text:
            yield f"{path}: “{' '.join(text.split())}” does not say that it counts attempts"


def judge_replay_dialog(page, path, lacking):
    """Each event that the receiver lacks must be in the dialog once."""
    page.goto(path)
    page.locator(".head").get_by_role("button", name="Replay…").click()
    dialog = page.get_by_role("dialog").get_by_test_id("replay-draft")
    dialog.wait_for()
    counts = ":is([data-testid^=count-], [data-testid^=lacks-]):visible:not([data-part])"
    parts = dialog.locator(counts).all_inner_texts()
    counted = sum(to_number(each.split()[0]) for each in parts if each[0].isdigit())
    if counted != lacking:
        yield f"{path}: Replay… accounts for {counted} of {lacking} events"
    for button in dialog.get_by_role("button", name="Replay 0", exact=True).all():
        if button.is_enabled():
            yield f"{path}: “Replay 0” can be pressed"


# Nothing is hidden by a choice that the person did not make.


def judge_dead_letters(page, expected, after):
    """Go to Dead letters, having chosen no period."""
    page.get_by_role("navigation", name="Main").get_by_role("link", name="Dead letters").click()
    page.wait_for_url("**/dlq*")
    if (shown := open_list(page, page.url).count) != expected:
        yield f"After {after}, Dead letters shows {shown} of {expected}"


def judge_left_out(page, path, in_all):
    """Under a period, Dead letters must say what it leaves out, and show that at a click."""
    page.goto(path)
    left_out = in_all - open_list(page, path).count
    note = page.get_by_test_id("left-out")
    if left_out and not (note.count() and f"{left_out:,} " in note.inner_text()):
        yield f"{path} leaves out {left_out}, and does not say so"
    elif left_out:
        note.get_by_role("link").click()
        page.wait_for_url(lambda url: "from=" not in url)
        if (shown := open_list(page, page.url).count) != in_all:
            yield f"{path}: one click shows {shown} of {in_all}"


def judge_slowest(page, path):
    """With fewer than a hundred deliveries in a step, its p99 is its slowest."""
    page.goto(path)
    for slowest in page.locator("[data-seg=total] [data-label=max]").all_inner_texts():
        if slowest.strip() not in page.locator("#durations-table").text_content():
            yield f"{path}: no point of the chart has the slowest delivery, {slowest.strip()}"


# A page that says "Live" follows its facts.


def says_live(page):
    return page.get_by_test_id("live-pill").is_visible()


def judge_liveness(page, fresh, seconds=LIMIT):
    """Wait until a page reads like a fresh copy of itself, or offers its new rows."""
    waited = 0
    while True:
        fresh.goto(page.url)
        shown, facts = page.evaluate(_READ_FACTS), fresh.evaluate(_READ_FACTS)
        is_same = sorted(shown.split()) == sorted(facts.split())  # live rows keep their places
        if is_same or re.search(r"\d+\+? new, show|Show newer events", shown):
            return
        if waited >= seconds:
            pairs = enumerate(zip(shown, facts, strict=False))
            at = max(0, next((n for n, (old, new) in pairs if old != new), 0) - 30)
            yield f"{page.url} says “{shown[at : at + 90]}” for “{facts[at : at + 90]}”"
            return
        page.wait_for_timeout(500)
        waited += 0.5
