"""A subscription's Settings tab shows every option."""

import re
from itertools import count

import pytest

from fencepost.subscriptions.options import OPTIONS_BY_NAME
from support.dashboard import Api
from support.option_samples import samples_of

CUSTOM = {"signature_scheme": "custom", "signature_header": "X-Signature"}
BESIDE = (
    {},
    {"max_attempts": 5},
    {"transform": "payload.b"},
    CUSTOM,
    CUSTOM | {"signature_timestamp_header": "X-Time"},
)
"""Some options apply only beside others."""


@pytest.mark.slow
@pytest.mark.complete
def test_two_values_of_an_option_make_different_tabs(app, records, viewer):
    api = Api(app.test_client(), {"admin": records.token("admin")})
    numbers = count()

    def read_tab(fields):
        fields = {"name": f"n{next(numbers)}", "url": "https://a.example/", **fields}
        response = api.call("POST", "/subscriptions", json=fields)
        if response.status_code != 201:
            return None
        page = viewer.get(f"/subscriptions/{response.json['id']}?tab=settings").text
        tab = page[page.index('<dl class="facts settings">') : page.index("</figure>")]
        return re.sub(r"(?s)<dt>Added</dt>.*?</button>", "", tab)

    def is_shown(option, beside):
        values = [*samples_of(option)[:2], None]
        return len({read_tab(beside | {option.name: value}) for value in values} - {None}) > 1

    hidden = [
        name
        for name, option in OPTIONS_BY_NAME.items()
        if not any(is_shown(option, beside) for beside in BESIDE)
    ]
    assert hidden == []


def test_it_shows_how_a_token_is_requested(app, records, viewer):
    api = Api(app.test_client(), {"admin": records.token("admin")})
    oauth2 = {"token_url": "https://a.example/token", "client_id": "me", "client_secret": "hush"}
    sub = api.subscribe(oauth2=oauth2 | {"client_auth": "body", "parameters": {"realm": "zebra"}})
    page = viewer.get(f"/subscriptions/{sub['id']}?tab=settings").text
    assert ("realm" in page, "in the body)" in page) == (True, True)
    assert ("zebra" in page, "hush" in page) == (False, False)
