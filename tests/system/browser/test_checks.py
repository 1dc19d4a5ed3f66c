"""Every numbered browser check has a test, whichever tests a run selects."""

import re
from pathlib import Path

from support.browser import CHECKS

MARK = re.compile(r"^(?:@|pytestmark = )pytest\.mark\.check\((\d+)\)$", re.MULTILINE)


def test_check_markers_match_the_list_of_browser_checks() -> None:
    sources = Path(__file__).parent.glob("test_*.py")
    marked = {int(number) for source in sources for number in MARK.findall(source.read_text())}
    assert marked == set(CHECKS)
