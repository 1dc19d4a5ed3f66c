"""Blank and null values in ``apply``, command options, API parameters and the client."""

import click
import pytest
from click.testing import CliRunner

from fencepost.cli.blank_options import OPTIONS_ALLOWING_BLANK
from fencepost.cli.root import CommandWithExamples, cli
from fencepost.client import Fencepost
from fencepost.dashboard.api.openapi import describe_api
from fencepost.errors import InvalidInputError, SettingsError
from fencepost.operations.configuration.reading import FIELD_TYPES_BY_SECTION, ConfigFile
from fencepost.subscriptions.spec import WRITABLE_FIELDS


def read(text, tmp_path):
    file = ConfigFile(text.encode(), "file", tmp_path, str)
    file.raise_if_problems()
    return file.sections


@pytest.mark.parametrize("section", FIELD_TYPES_BY_SECTION)
def test_apply_names_the_line_of_a_blank_field(section, tmp_path):
    for name in FIELD_TYPES_BY_SECTION[section].keys() - {"description", "group", "example"}:
        with pytest.raises(SettingsError, match=f"file:3: {name} is blank"):
            read(f"{section}:\n  -\n    {name}:  \n", tmp_path)


@pytest.mark.parametrize("field", ["filter: ''", "transform: ' '", "filter: |", "ordered: ''"])
def test_apply_refuses_blank_text_that_would_select_a_default(field, tmp_path):
    with pytest.raises(SettingsError, match=r"file:2: \w+ is blank"):
        read(f"subscriptions:\n  - {field}\n", tmp_path)


@pytest.mark.parametrize("section", FIELD_TYPES_BY_SECTION)
def test_apply_treats_a_blank_from_a_variable_like_any_other(section, tmp_path):
    for name, kind in FIELD_TYPES_BY_SECTION[section].items():
        text = f"{section}:\n  - {name}: ${{NOT_SET_HERE:-}}\n"
        if name in {"description", "group"}:
            assert read(text, tmp_path)[section][0].fields == {name: ""}
        elif kind != "json":
            with pytest.raises(SettingsError, match=f"file:2: {name} is blank"):
                read(text, tmp_path)


def test_apply_takes_null_for_the_default(tmp_path):
    (entry,) = read("subscriptions: [{tenant: null, filter: ~}]", tmp_path)["subscriptions"]
    assert entry.fields == {"tenant": None, "filter": None}


def commands(command=cli):
    if isinstance(command, click.Group):
        for name in command.list_commands(None):
            yield from commands(command.get_command(None, name))
    else:
        yield command


def test_every_command_refuses_a_blank_option():
    tried = set()
    for command in commands():
        assert isinstance(command, CommandWithExamples), command.name
        for option in command.params:
            if isinstance(option, click.Option) and option.type is click.STRING:
                alone = CommandWithExamples("alone", params=[option], callback=lambda **_: None)
                status = CliRunner().invoke(alone, [option.opts[0], ""]).exit_code
                assert status == (0 if option.name in OPTIONS_ALLOWING_BLANK else 2), option.opts
                tried.add(option.opts[0])
    assert {"--tenant", "--from", "--filter", "--subscription"} <= tried


@pytest.mark.slow
def test_every_route_refuses_a_blank_parameter(app, api):
    for path, methods in describe_api(app)["paths"].items():
        for method, operation in methods.items():
            names = [each["name"] for each in operation["parameters"] if each["in"] == "query"]
            media = operation.get("requestBody", {}).get("content", {})
            is_batch = "application/x-ndjson" in media
            for name in names:
                answer = api.call(
                    method.upper(),
                    path.removeprefix("/api/v1").replace("{event}", "a.b"),
                    query_string={**({"q": "a"} if "q" in names else {}), name: ""},
                    data=b'{"event_type": "a.b", "payload": 1}' if is_batch else b"{}",
                    content_type="application/x-ndjson" if is_batch else "application/json",
                )
                assert answer.status_code == 422, (path, name, answer.text)
                assert answer.json["field"] == name, (path, answer.text)


def test_client_rejects_an_empty_list_as_a_filter():
    with Fencepost("http://127.0.0.1:1", "t") as client, pytest.raises(InvalidInputError):
        list(client.deliveries.list(tenant=[]))


def test_openapi_patch_fields_are_omitempty_and_have_no_default(app):
    document = describe_api(app)
    for methods in document["paths"].values():
        if "patch" in methods:
            body = methods["patch"]["requestBody"]["content"]["application/json"]["schema"]
            schema = document["components"]["schemas"][body["$ref"].rpartition("/")[2]]
            for name, field in schema["properties"].items():
                assert field["x-omitempty"], name
                assert "'default':" not in str(field), name


def test_null_in_a_new_subscription_is_the_default(api):
    plain = api.subscribe()
    nulls = api.subscribe(**dict.fromkeys(set(WRITABLE_FIELDS) - {"name", "url"}), secret=None)
    assert {name: nulls[name] for name in WRITABLE_FIELDS} == {
        name: plain[name] for name in WRITABLE_FIELDS
    }
    assert nulls["retry_preset"] == "three-days"
