"""This compares rates from different moments, so it runs without other tests beside it."""

import json

import pytest

from support.commands import Commands


@pytest.mark.slow
def test_the_benchmarks_receiver_is_not_its_limit(environ):
    result = Commands(environ, None).run(
        "bench", "--deliveries", "200", "--seconds", "0.5", "--failing", "0.1", "--json"
    )
    assert not json.loads(result.stdout)["receiver_is_limit"]
