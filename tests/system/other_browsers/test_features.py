"""Firefox and WebKit support the CSS and JavaScript features that our pages use."""

import re

from fencepost.resources import resource_path

FOR_PHONES = {"-webkit-text-size-adjust"}
FOR_OLDER_SAFARI = "::-webkit-details-marker"
OTHER_PREFIX = {"firefox": "-webkit-", "webkit": "-moz-"}
# Custom properties that only frame.js sets.
FROM_SCRIPTS = {"--seen-top": "0px", "--seen-height": "600px"}
_STRING = r'"[^"]*"'
_VARIABLE = re.compile(r"var\((--[\w-]+)(?:,((?:[^()]|\([^()]*\))*))?\)")

MEMBERS = """Object.getOwnPropertyNames(window).flatMap((name) => {
  const { value } = Object.getOwnPropertyDescriptor(window, name);
  const own = (each) => Object.getOwnPropertyNames(each ?? {});
  return [name, ...own(value), ...own(value?.prototype)];
}).concat(Object.getOwnPropertyNames(Intl.DateTimeFormat.prototype), Object.keys(location))"""


def sources(pattern):
    return [path.read_text() for path in sorted(resource_path("static").glob(pattern))]


def styles():
    return re.sub(r"/\*.*?\*/", "", "\n".join(sources("*.css")), flags=re.DOTALL)


def preludes():
    """Return the selectors and at-rules before each block."""
    return {each.strip() for each in re.findall(r"(?<=[{};])([^{};]+)\{", styles())}


def declarations(block):
    return dict(re.findall(rf'([\w-]+):\s*((?:{_STRING}|[^;"])+)', block.replace("!important", "")))


def blocks():
    """Return the declarations of each rule, with values in place of variables.

    An engine accepts any declaration that has a ``var()``, and drops it later.
    """
    found = [declarations(each) for each in re.findall(r"(?<!@font-face )\{([^{}]*)\}", styles())]
    variables = FROM_SCRIPTS | {name: value for block in found for name, value in block.items()}

    def resolve(value):
        while _VARIABLE.search(value):
            value = _VARIABLE.sub(lambda use: use[2] or variables[use[1]], value)
        assert "var(" not in value
        return value

    return [{name: resolve(value) for name, value in block.items()} for block in found]


def unsupported(user, conditions):
    assert len(conditions) > 100
    return user.evaluate("arguments[0].filter((each) => !CSS.supports(each))", sorted(conditions))


def test_every_css_declaration_is_supported(user, engine):
    conditions = set()
    for block in blocks():
        for name in block.keys() - FOR_PHONES:
            if not name.startswith(OTHER_PREFIX[engine]):
                spellings = block.keys() & {name, f"-webkit-{name}"}
                conditions.add(" or ".join(f"({each}: {block[each]})" for each in spellings))
    assert unsupported(user, conditions) == []


def test_every_css_selector_is_supported(user, engine):
    conditions = set()
    for prelude in preludes():
        is_selector = not re.match(r"@|\d+%|from\b|to\b", prelude)
        is_for_others = OTHER_PREFIX[engine] in prelude or FOR_OLDER_SAFARI in prelude
        if is_for_others:
            assert "," not in prelude  # the whole list would be dropped
        elif is_selector:
            conditions |= {f"selector({each})" for each in split_list(prelude)}
    assert unsupported(user, conditions) == []


def split_list(selectors):
    """Split at the commas that are outside parentheses."""
    pending = ""
    for part in selectors.split(","):
        pending += part
        if pending.count("(") == pending.count(")"):
            yield pending.strip()
            pending = ""
        else:
            pending += ","


def test_every_css_at_rule_is_supported(user):
    count_rules = """((sheet) => {
      sheet.replaceSync(`${arguments[0]} {}`);
      return sheet.cssRules.length;
    })(new CSSStyleSheet())"""
    for prelude in preludes():
        if prelude.startswith("@"):
            assert user.evaluate(count_rules, prelude) == 1, prelude
        if prelude.startswith("@media"):
            for feature in re.findall(r"\(.*?\)", prelude):  # if unknown, neither true nor false
                query = f"{feature} or (not {feature})"
                assert user.evaluate("matchMedia(arguments[0]).matches", query), feature


def test_scripts_parse_and_call_only_supported_apis(user, site):
    scripts = sources("*.js")
    for script in scripts:
        assert user.evaluate(f"typeof function () {{ {script} }}") == "function"
    user.open(f"{site.url}/login")  # some functions need a secure context
    called = set(re.findall(r"(?:(?<!\.)\.|new )(\w+)\(", "\n".join(scripts)))
    assert called - set(user.evaluate(MEMBERS)) == {"ajax"}  # htmx's
