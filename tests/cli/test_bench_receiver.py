"""The benchmark's receiver is fast enough not to limit the result.

The test compares rates from different moments, so no other test runs beside it.
"""

import json

import pytest

from support.commands import Commands


@pytest.mark.slow
def test_benchmark_receiver_is_not_the_bottleneck(environ):
    result = Commands(environ, None).run(
        "bench", "--deliveries", "200", "--seconds", "0.5", "--failing", "0.1", "--json"
    )
    assert not json.loads(result.stdout)["receiver_is_limit"]
