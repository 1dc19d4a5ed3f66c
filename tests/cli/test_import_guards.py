"""``fencepost import`` on ambiguous, malformed and oversized input."""

import tracemalloc

import pytest
import yaml

from fencepost.cli import switching
from fencepost.client import svix as client
from support.commands import Commands
from support.svix import TOKEN, FakeSvix

HEADINGS = "tenant,url,secret,events"
ROW = "acme,https://a.example/in,hush,a"


@pytest.fixture
def fencepost(environ):
    return Commands(environ, None)


@pytest.fixture
def from_csv(fencepost):
    def run(table, *flags, status=0):
        command = ("import", "csv", "-", "-o-", "--signature-scheme=github", *flags)
        return fencepost.run_quietly(*command, stdin=table, status=status)

    return run


@pytest.mark.parametrize(
    ("named", "other", "value"),
    [
        ("active=status", "deleted_at", "2026-01-05"),
        ("disabled=status", "archived", "t"),
        ("active=status", "last_action", "deleted"),
        ("active=status", "enabled", ""),
        ("tenant=status", "team_id", "7"),
        ("secret=status", "hmac_key", "k"),
        ("event_types=status", "topics", "b"),
        ("headers=", "custom_headers", "{X-A: b}"),
    ],
)
def test_mapping_one_column_does_not_ignore_other_unknown_columns(from_csv, named, other, value):
    table = f"{HEADINGS},status,{other}\n{ROW},1,{value}\n"
    assert f"the column {other!r}" in from_csv(table, "--column", named, status=3).stderr


@pytest.mark.parametrize(
    ("ids", "cause"),
    [("77", "has the same id"), (["1", "1.2E+15"], "rounded"), (["1", "x" * 201], "at most 200")],
)
def test_an_id_that_cannot_tell_endpoints_apart_leaves_its_row_out(from_csv, ids, cause):
    table = f"id,{HEADINGS}\n{ids[0]},{ROW}\n{ids[1]},{ROW.replace('hush', 'other')}\n"
    assert cause in from_csv(table, status=3).stderr
    from_csv(table, "--column=id=")


@pytest.mark.parametrize("delimiter", ",\t")
def test_memory_stays_linear_with_a_lone_quote_and_long_cells(from_csv, delimiter):
    notes = ['27"', '"a\n--+--\nb"', *["n" * 140_000] * 10]
    rows = [f"{number}{ROW},{note}" for number, note in enumerate(notes)]
    table = "\n".join([f"{HEADINGS},notes", *rows]).replace(",", delimiter)
    from_csv(f"{HEADINGS}\n{ROW}")  # loads the command's modules
    tracemalloc.start()
    try:
        file = from_csv(table, "--ignore-column=notes").stdout
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(yaml.safe_load(file)["subscriptions"]) == len(rows)
    assert peak < 15 * len(table)


ALIASES = "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(22))
CELLS = {
    "JSON": ('{"a": false, "a": true}', "a name twice"),
    "YAML": ("---\na: false\na: true", "a name twice"),
    "symbol": ("---\n:a: false\na: true", "a name twice"),
    "hstore": ('"a"=>"false", "a"=>"true"', "a name twice"),
    "aliases": (f"---\na0: &a0 x\n{ALIASES}", "are no list"),
    "nesting": ("--- " + "[" * 5000, "are no list"),
    "tag": ("---\n- !binary YQ", "are no list"),
    "surrogate": ('["\\ud800"]', "surrogate"),
    "length": ("a," * 50_001, "over 100,000 characters"),
}


@pytest.mark.parametrize(("cell", "cause"), CELLS.values(), ids=CELLS)
def test_malformed_or_oversized_structured_cell_leaves_its_row_out(from_csv, cell, cause):
    quoted = cell.replace('"', '""')
    assert cause in from_csv(f'{HEADINGS}\n{ROW[:-1]}"{quoted}"\n', status=3).stderr


def from_svix(fencepost, svix, status):
    command = ("import", "svix", "--url", svix.url, "--token-file=-", "-o-")
    return fencepost.run_quietly(*command, stdin=TOKEN, status=status).stderr


@pytest.mark.parametrize("kind", ["mTLS", "OAuth"])
def test_svix_endpoint_with_hidden_mtls_or_oauth_is_left_out(fencepost, kind):
    with FakeSvix() as svix:
        svix.endpoint(svix.app("acme"), "https://a.example/in", **{kind.lower(): {}})
        assert f"it has {kind}" in from_svix(fencepost, svix, 3)


def test_looping_pagination_or_an_oversized_response_fails_the_import(fencepost, monkeypatch):
    with FakeSvix() as svix:
        page = {"data": [], "done": False}
        svix.answer = lambda *_: (200, page | {"iterator": str(svix.requests % 2)})
        assert "neither ends nor goes on" in from_svix(fencepost, svix, 1)
        monkeypatch.setattr(client, "MAX_ANSWER_BYTES", 10)
        assert "larger than 10 bytes" in from_svix(fencepost, svix, 1)


def test_oversized_source_url_on_stdin_is_rejected(fencepost):
    said = fencepost.run("source", "add", "a", "--url-file=-", stdin="x" * 2_000_000, status=2)
    assert "larger than" in said.stderr


def test_a_file_that_is_too_large_to_apply_is_named(from_csv, monkeypatch):
    monkeypatch.setattr(switching, "MAX_CONFIG_FILE_BYTES", 100)
    assert "in several parts" in from_csv(f"{HEADINGS}\n{ROW}").stderr
