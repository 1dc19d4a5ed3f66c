"""The example receivers run unmodified, verify signatures and ignore duplicates."""

import json
import re
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import MappingProxyType

import psycopg
import pytest
import requests

from fencepost.subscriptions import signing
from support import signatures
from support.example_receivers import COMMANDS, FOLDER, ExampleReceiver

SECRET = signing.generate_secret()
PAID = {"type": "invoice.paid", "invoice": "inv-1 é", "amount": 1999}


@pytest.fixture
def example(
    request: pytest.FixtureRequest, receivers_url: str, tmp_path: Path
) -> Iterator[ExampleReceiver]:
    with ExampleReceiver(request.param, receivers_url, tmp_path / "example.log") as example:
        example.secrets += [signing.generate_secret(), SECRET]
        example.start()
        yield example


def send(
    example: ExampleReceiver,
    event_id: str,
    *,
    token: int = 1,
    secret: str = SECRET,
    event: object = PAID,
    changed: Mapping[str, str | None] = MappingProxyType({}),
) -> tuple[int, str]:
    """Send a signed request, with ``changed`` headers overridden. Return its status and body."""
    body, now = json.dumps(event).encode(), int(time.time())
    signature = signatures.sign(
        "standard", secrets=[secret], message_id=event_id, timestamp=now, body=body
    )
    headers: dict[str, str | None] = {
        "Content-Type": "application/json",
        "webhook-id": event_id,
        "webhook-timestamp": str(now),
        "Fencepost-Delivery": f"delivery-of-{event_id}",
        "Fencepost-Token": str(token),
        **dict([signature]),
        **changed,
    }
    answer = requests.post(example.url, body, headers=headers, timeout=30)
    return answer.status_code, answer.text


def check_payments(receivers_url: str) -> None:
    """Assert that two of the three events were payments, and that each was processed once."""
    with psycopg.connect(receivers_url) as conn:
        paid = conn.execute("SELECT invoice, amount FROM payments").fetchall()
        recorded = "SELECT DISTINCT webhook_id, requests FROM webhook_inbox ORDER BY 1"
        seen = conn.execute(recorded).fetchall()
    assert paid == [("inv-1 é", 1999), ("inv-1 é", 1999)]
    assert seen == [("event-1", 3), ("event-2", 1), ("event-3", 1)]


@pytest.mark.programs
@pytest.mark.parametrize("example", sorted(COMMANDS.keys() - {"node"}), indirect=True)
def test_python_example_processes_an_event_once_and_explains_rejections(
    example: ExampleReceiver, receivers_url: str
) -> None:
    assert [send(example, "event-1", token=token) for token in (5, 6, 5)] == [(204, "")] * 3
    assert send(example, "event-2", event={"type": "order.paid"}) == (204, "")
    status, why = send(example, "event-3", secret=signing.generate_secret())
    assert (status, why.split(":")[0]) == (401, "no signature matches")
    missing = "there is no header webhook-signature"
    assert send(example, "event-3", changed={"webhook-signature": None}) == (400, missing)
    # The handler fails, so nothing is recorded and the retry is processed.
    assert send(example, "event-3", event={**PAID, "amount": "much"})[0] == 500
    assert send(example, "event-3") == (204, "")
    check_payments(receivers_url)


@pytest.mark.programs
@pytest.mark.parametrize("example", ["node"], indirect=True)
def test_node_example_processes_an_event_once(example: ExampleReceiver, receivers_url: str) -> None:
    assert [send(example, "event-1", token=token) for token in (5, 6, 5)] == [(204, "")] * 3
    assert send(example, "event-2", event={"type": "order.paid"}) == (204, "")
    unknown = signing.generate_secret()
    assert send(example, "event-3", secret=unknown) == (401, "No matching signature found")
    missing = {"webhook-signature": None}
    assert send(example, "event-3", changed=missing) == (401, "Missing required headers")
    assert send(example, "event-3", event={**PAID, "amount": "much"})[0] == 500
    assert send(example, "event-3") == (204, "")
    check_payments(receivers_url)


@pytest.mark.programs
def test_guide_shows_the_same_sql_as_the_node_example() -> None:
    guide = (FOLDER.parents[1] / "docs/guides/receiving.md").read_text(encoding="utf-8")
    statements = re.findall(r"```sql\n(INSERT.*?)```", guide, re.DOTALL)
    assert len(statements) == 1
    code = (FOLDER / "node_receiver.js").read_text(encoding="utf-8")
    assert " ".join(statements[0].split()) in " ".join(code.replace("`", " ").split())


@pytest.mark.programs
def test_each_example_is_under_80_lines() -> None:
    files = [*FOLDER.glob("*.py"), *FOLDER.glob("*.js")]
    assert {path.stem for path in files} == {*(f"{name}_receiver" for name in COMMANDS), "tables"}
    for path in files:
        assert len(path.read_text().splitlines()) < 80
