"""A pytest plugin that runs the likeliest tests first. It leaves none out."""

import inspect
import re
from collections import Counter

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--like", default="", help="a test's id, or words that it may contain")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    hint = config.getoption("like")
    sources = {test: _words(inspect.getsource(test)) for test in {item.function for item in items}}
    shared = {item: _words(hint) & (_words(item.name) | sources[item.function]) for item in items}
    uses = Counter(word for words in shared.values() for word in words)
    # A word counts for more the fewer tests have it.
    items.sort(key=lambda item: (item.nodeid != hint, -sum(1 / uses[w] for w in shared[item])))


def _words(text: str) -> set[str]:
    return set(re.findall(r"\w{4,}", text)) | set(re.findall(r"[a-z]{4,}", text))
