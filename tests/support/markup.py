"""HTML without the spaces that a browser ignores, so that tests do not depend on its layout."""

import re

from werkzeug.test import TestResponse
from werkzeug.utils import cached_property

_BLOCKS = (
    "article|aside|blockquote|button|caption|dd|details|dialog|div|dl|dt|fieldset|figure|footer|form"
    "|g|h[1-4]|header|label|legend|li|main|nav|noscript|ol|option|p|section|select|summary|table|tbody|td"
    "|th|thead|tr|ul"
)
_PREFORMATTED = re.compile(r"(<pre\b.*?</pre>|<textarea\b.*?</textarea>)", re.DOTALL)
_AROUND_BLOCK = re.compile(rf" ?(</?(?:{_BLOCKS})\b[^<>]*>) ?")
_INSIDE_INLINE = re.compile(r"(<(?:a|small|span)\b[^<>]*>) | (</(?:a|small|span)>)")


def compact(html):
    parts = _PREFORMATTED.split(html)
    for place in range(0, len(parts), 2):
        text = re.sub(r" {2,}", " ", parts[place])
        text = text.replace(" >", ">").replace(" />", "/>")
        text = _INSIDE_INLINE.sub(r"\1\2", text)
        parts[place] = _AROUND_BLOCK.sub(r"\1", text)
    return "".join(parts)


def compact_test_responses():
    """Make ``text`` of the test client's responses compact, if they are HTML."""

    def text(response):
        content = response.get_data(as_text=True)
        return compact(content) if response.mimetype == "text/html" else content

    TestResponse.text = cached_property(text)
