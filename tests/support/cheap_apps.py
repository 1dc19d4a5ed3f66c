"""A pytest plugin that shares compiled templates and routes between the applications of tests."""

from types import MethodType

import pytest
from flask import Flask
from jinja2 import BytecodeCache
from werkzeug.routing import Rule


class CompiledTemplates(BytecodeCache):
    def __init__(self):
        self._code = {}

    def load_bytecode(self, bucket):
        bucket.code = self._code.get((bucket.key, bucket.checksum))

    def dump_bytecode(self, bucket):
        self._code[bucket.key, bucket.checksum] = bucket.code


_compiled_rules = {}


class RuleCompiledOnce(Rule):
    """Compiling routes is most of the work of creating an application."""

    def compile(self):
        address = self.host, self.subdomain, self.rule
        key = address, self.merge_slashes, repr(self.defaults), *self.map.converters.values()
        if key not in _compiled_rules:
            super().compile()
            _compiled_rules[key] = vars(self)
        compiled = _compiled_rules[key]
        for name in ("arguments", "_converters", "_parts", "_trace"):
            setattr(self, name, compiled[name])
        for name in ("_build", "_build_unknown"):
            setattr(self, name, MethodType(compiled[name].__func__, self))


def pytest_configure(config):
    patches = pytest.MonkeyPatch()
    patches.setattr(Flask, "jinja_options", {"bytecode_cache": CompiledTemplates()})
    patches.setattr(Flask, "url_rule_class", RuleCompiledOnce)
    config.add_cleanup(patches.undo)
