"""Turns Svix's event types, applications and endpoints into event types and subscriptions."""

import json
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http import HTTPStatus
from itertools import chain
from typing import Any, Final, NamedTuple

from fencepost.client.svix import MAX_HTTP_CONNECTIONS, SvixClient, SvixError
from fencepost.operations.switching.draft import ConfigFileDraft
from fencepost.subscriptions.credentials import CREDENTIAL_MASK

_JsonObject = dict[str, Any]

_SVIX_LIKE_SUBSCRIPTION_OPTIONS: Final = {
    "signature_scheme": "svix",
    "standard_signature": True,  # some Svix plans use the Standard Webhooks headers
    "retry_preset": "standard-webhooks",  # this preset retries 4xx, as Svix does
}
_CHANNEL_FILTER_TEMPLATE: Final = (
    'event.refs.exists(ref, ref.startsWith("channel") && event.refs[ref] in {})'
)
_DROPPED_METADATA_NOTE: Final = "applications and endpoints whose metadata has no place here"
_NO_SUCH_ROUTE_STATUSES: Final = (
    HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_IMPLEMENTED,
)  # fmt: skip
_ACCESS_DENIED_STATUSES: Final = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
_HIDDEN_DATA_WARNING_TEMPLATE: Final = (
    "warning: unless this is Svix's open source server, which has none, check in Svix the {}"
)
_HIDDEN_CREDENTIALS_WARNING: Final = _HIDDEN_DATA_WARNING_TEMPLATE.format(
    "endpoints of which it hides any OAuth, mTLS or CA"
)
_HIDDEN_SINKS_WARNING: Final = _HIDDEN_DATA_WARNING_TEMPLATE.format(
    "applications of which it hides any FIFO or polling endpoint"
)
_SKIP_REASON_BY_SINK_TYPE: Final = {
    "fifoEndpoint": "it is a FIFO endpoint, which gets batches; an ordered subscription gets one"
    " event in each request",
    "pollingEndpoint": "it is a polling endpoint; its customer needs a URL to send to",
}
_FIELDS_OF_APP_AND_ENDPOINT: Final = frozenset(
    {"id", "uid", "metadata", "createdAt", "updatedAt", "throttleRate", "rateLimit"}
)
_KNOWN_APP_FIELDS: Final = _FIELDS_OF_APP_AND_ENDPOINT | {"name"}
_KNOWN_ENDPOINT_FIELDS: Final = _FIELDS_OF_APP_AND_ENDPOINT | {
    "url", "description", "disabled", "eventTypes", "filterTypes", "channels", "version",
}  # fmt: skip
"""The Svix fields that the import understands. Any other field makes it leave an endpoint out."""
_SKIP_REASON_BY_AUTH_TYPE: Final = {
    "oauth": "it has OAuth, whose secret Svix hides; give it oauth2",
    "mtls": "it has mTLS or its own authority; give it client_certificate or certificate_authority",
}


class SvixImportOptions(NamedTuple):
    """The user's options for the import.

    Attributes:
        ignored: the fields of applications and endpoints that the user has chosen to ignore.
    """

    channels_as_refs: bool = False
    ignored: Collection[str] = ()


class _SvixEndpoint(NamedTuple):
    """A Svix endpoint, with the details that need separate API requests.

    Attributes:
        credentials: whether it has each type of authentication, or None if Svix does not say.
    """

    app: _JsonObject
    listed: _JsonObject
    secret: str
    headers: _JsonObject
    has_code: bool
    credentials: Mapping[str, bool | None]


def import_from_svix(
    svix: SvixClient,
    draft: ConfigFileDraft,
    options: SvixImportOptions,
    *,
    on_progress: Callable[[int], None],
) -> None:
    """Add Svix's event types and endpoints to the draft, or raise SvixError.

    ``on_progress`` is called with the number of endpoints read so far.
    """
    pool = ThreadPoolExecutor(MAX_HTTP_CONNECTIONS)
    count = 0
    try:
        types = svix.iter_list_pages("event-type", with_content="true", include_archived="true")
        for event_type in chain.from_iterable(types):
            _add_event_type_to_draft(draft, event_type)
        for apps in svix.iter_list_pages("app"):
            for endpoint in _read_endpoints(svix, pool, apps):
                _add_endpoint_to_draft(draft, endpoint, options)
                count += 1
                on_progress(count)
            for app, sinks in zip(apps, pool.map(partial(_read_sinks, svix), apps), strict=True):
                draft.notes[_DROPPED_METADATA_NOTE] += bool(app.get("metadata"))
                _record_skipped_sinks(draft, app, sinks)
    except (KeyError, TypeError, AttributeError) as error:
        why = f"lacks the field {error}" if isinstance(error, KeyError) else "has another shape"
        raise SvixError(f"an answer {why}; is --url the API of Svix?") from None
    finally:
        pool.shutdown(cancel_futures=True)


def _read_endpoints(
    svix: SvixClient, pool: ThreadPoolExecutor, apps: list[_JsonObject]
) -> Iterator[_SvixEndpoint]:
    def list_app_endpoints(app: _JsonObject) -> list[tuple[_JsonObject, _JsonObject]]:
        try:
            return [
                (app, one)
                for page in svix.iter_list_pages("app", app["id"], "endpoint")
                for one in page
            ]
        except SvixError as error:
            _raise_unless_not_found(error)
            return []

    def read_endpoint_details(pair: tuple[_JsonObject, _JsonObject]) -> _SvixEndpoint | None:
        path = ("app", pair[0]["id"], "endpoint", pair[1]["id"])
        try:
            # Request the transformation first: its 404 may also mean that the endpoint was just
            # deleted, which the later requests then detect.
            has_code = _has_transformation(svix, path)
            credentials = {
                kind: _has_oauth_or_mtls(svix, (*path, kind)) for kind in _SKIP_REASON_BY_AUTH_TYPE
            }
            secret = svix.get(*path, "secret")["key"]
            headers = svix.get(*path, "headers")
        except SvixError as error:
            _raise_unless_not_found(error)
            return None
        return _SvixEndpoint(*pair, secret, headers, has_code, credentials)

    return filter(
        None,
        pool.map(read_endpoint_details, chain.from_iterable(pool.map(list_app_endpoints, apps))),
    )


def _has_oauth_or_mtls(svix: SvixClient, path: tuple[str, ...]) -> bool | None:
    """Return whether an endpoint has OAuth or mTLS, or None if unknown. The API is undocumented."""
    try:
        svix.get(*path)
    except SvixError as error:
        if error.code == "not_found" or "feature" in error.code:
            return False
        if error.status in (*_NO_SUCH_ROUTE_STATUSES, *_ACCESS_DENIED_STATUSES):
            return None
        raise
    # For mTLS Svix shows only the CA, so a client certificate alone gives an empty object.
    return True


def _read_sinks(svix: SvixClient, app: _JsonObject) -> list[_JsonObject] | None:
    """Return an application's FIFO, polling and other destinations. None means unknown."""
    try:
        return list(chain.from_iterable(svix.iter_list_pages("app", app["id"], "destination")))
    except SvixError as error:
        if error.code == "not_found" or "feature" in error.code:
            return []
        if error.status in (*_NO_SUCH_ROUTE_STATUSES, *_ACCESS_DENIED_STATUSES):
            return None
        raise


def _record_skipped_sinks(
    draft: ConfigFileDraft, app: _JsonObject, sinks: list[_JsonObject] | None
) -> None:
    draft.notes[_HIDDEN_SINKS_WARNING] += sinks is None
    for sink in sinks or ():
        why = _SKIP_REASON_BY_SINK_TYPE.get(
            sink["type"], f"it is a destination of the type {sink['type']}"
        )
        draft.record_not_imported(f"destination {sink['id']}", why, {"tenant": _tenant_of_app(app)})


def _raise_unless_not_found(error: SvixError) -> None:
    """Raise the error, unless it says that the object was deleted after it was listed."""
    if (error.status, error.code) != (HTTPStatus.NOT_FOUND, "not_found"):
        raise error


def _has_transformation(svix: SvixClient, path: tuple[str, ...]) -> bool:
    """Return whether an endpoint has an enabled transformation. Open source Svix has none."""
    try:
        response = svix.get(*path, "transformation")
    except SvixError as error:
        if error.status in _NO_SUCH_ROUTE_STATUSES or "feature" in error.code:
            return False
        raise
    return bool(response.get("enabled") and response.get("code"))


def _add_event_type_to_draft(draft: ConfigFileDraft, svix_type: _JsonObject) -> None:
    versions = svix_type.get("schemas") or {}
    newest = max(versions, key=lambda version: (len(version), version), default=None)
    fields = {
        "name": svix_type["name"],
        "description": svix_type.get("description"),
        "group": svix_type.get("groupName"),
        "schema": versions.get(newest),
        "deprecated": svix_type.get("deprecated") or svix_type.get("archived"),
    }
    fields = {name: value for name, value in fields.items() if value}
    source = f"event type {svix_type['name']}"
    if svix_type.get("featureFlags") or svix_type.get("featureFlag"):
        why = (
            "its feature flag hides only the description, but a feature here also withholds the"
            " events; without a description they are still sent"
        )
        draft.record_not_imported(source, why, fields)
        return
    draft.add_event_type(source, fields)
    draft.notes["archived event types, now deprecated"] += bool(svix_type.get("archived"))
    draft.notes["event types with several schemas, of which the newest moved"] += len(versions) > 1


def _tenant_of_app(app: _JsonObject) -> str:
    return str(app.get("uid") or app["id"])


def _rate_limit_of(svix_object: _JsonObject) -> object:
    """Return a Svix object's rate limit: ``throttleRate``, or the older field ``rateLimit``."""
    return svix_object.get("throttleRate") or svix_object.get("rateLimit")


def _unknown_field_names(endpoint: _SvixEndpoint, ignored: Collection[str]) -> list[str]:
    return [
        name
        for svix_object, known_fields in (
            (endpoint.app, _KNOWN_APP_FIELDS),
            (endpoint.listed, _KNOWN_ENDPOINT_FIELDS),
        )
        for name, value in svix_object.items()
        if name not in known_fields and name not in ignored and value not in (None, "", [], {})
    ]


def _add_endpoint_to_draft(
    draft: ConfigFileDraft, endpoint: _SvixEndpoint, options: SvixImportOptions
) -> None:
    endpoint_fields = endpoint.listed
    hidden_headers = endpoint.headers["sensitive"]
    # The field is eventTypes in Svix's SDK 2.x, and filterTypes in 1.x.
    types = endpoint_fields.get("eventTypes", endpoint_fields.get("filterTypes"))
    channels = endpoint_fields.get("channels")
    channel_filter = None
    if channels is not None:
        channel_filter = _CHANNEL_FILTER_TEMPLATE.format(json.dumps(sorted(channels)))
    fields = {
        "name": endpoint_fields.get("description") or endpoint_fields.get("uid"),
        "tenant": _tenant_of_app(endpoint.app),
        "import_ids": [endpoint_fields["id"]],
        "url": endpoint_fields["url"],
        "secret": endpoint.secret,
        "event_types": types if types is None else sorted(types),
        "filter": channel_filter,
        "headers": endpoint.headers["headers"] | dict.fromkeys(hidden_headers, CREDENTIAL_MASK),
        "rate_limit_per_second": _rate_limit_of(endpoint_fields)
        or _rate_limit_of(endpoint.app)
        or None,
        "paused": bool(endpoint_fields.get("disabled")),
        **_SVIX_LIKE_SUBSCRIPTION_OPTIONS,
    }
    obstacles = {
        "it has channels; publish them as references, and pass --channels-as-refs": (
            channels is not None and not options.channels_as_refs
        ),
        f"Svix hides the values of its headers {', '.join(sorted(hidden_headers))}": hidden_headers,
        "it has a transformation in JavaScript; write it again in CEL": endpoint.has_code,
        "Svix hides its private key": endpoint.secret.startswith("whpk_"),
        **{why: endpoint.credentials[kind] for kind, why in _SKIP_REASON_BY_AUTH_TYPE.items()},
        **{
            f"the field {name[:60]!r} may affect what it gets; if not, pass --ignore-field": True
            for name in _unknown_field_names(endpoint, options.ignored)
        },
    }
    why = "; and ".join(text for text, applies in obstacles.items() if applies)
    draft.notes[_DROPPED_METADATA_NOTE] += bool(endpoint_fields.get("metadata"))
    draft.notes[_HIDDEN_CREDENTIALS_WARNING] += None in endpoint.credentials.values()
    draft.add_endpoint(f"endpoint {endpoint_fields['id']}", fields, obstacle=why or None)
