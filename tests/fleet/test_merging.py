"""Merged pages show every row once, wherever each node's scan stops."""

import random

import pytest

from fencepost.deliveries.merging import merge_node_pages
from fencepost.deliveries.pagination import KeysetPosition, Page


def read(rows, matching, key, *, limit, reach, is_backwards, is_oldest_first):
    """Do what ``fetch_page`` does, on a list of numbers."""
    sign = 1 if is_oldest_first is not is_backwards else -1
    ahead = [n for n in sorted(rows)[::sign] if key is None or (n - key.id) * sign > 0]
    found = [n for n in ahead[:reach] if n in matching]
    stop = KeysetPosition(ahead[reach - 1]) if len(ahead) >= reach else None
    onwards = KeysetPosition(found[limit - 1]) if len(found) > limit else stop
    found = found[:limit]
    back = KeysetPosition(found[0]) if found and key else None
    return Page(found[::-1], back, onwards) if is_backwards else Page(found, onwards, back)


@pytest.mark.parametrize("is_backwards", [False, True])
@pytest.mark.parametrize("is_oldest_first", [False, True])
def test_merged_pages_neither_skip_nor_repeat_a_row(is_backwards, is_oldest_first):
    chance = random.Random(21)
    for _ in range(200):
        nodes = [chance.sample(range(60), chance.randrange(40)) for _ in range(3)]  # they overlap
        matching = set(chance.sample(range(60), chance.randrange(60)))
        how = {
            "limit": chance.randint(1, 8),
            "is_backwards": is_backwards,
            "is_oldest_first": is_oldest_first,
        }
        reach, key, seen = chance.randint(1, 30), None, []
        while True:
            pages = [read(rows, matching, key, reach=reach, **how) for rows in nodes]
            page = merge_node_pages(pages, KeysetPosition, **how)
            assert len(page.rows) <= how["limit"]
            back = page.next if is_backwards else page.prev
            assert back == (KeysetPosition(page.rows[-is_backwards]) if key and page.rows else None)
            seen = [*page.rows, *seen] if is_backwards else [*seen, *page.rows]
            if (key := page.prev if is_backwards else page.next) is None:
                break
        assert seen == sorted(matching & set().union(*nodes), reverse=not is_oldest_first)
