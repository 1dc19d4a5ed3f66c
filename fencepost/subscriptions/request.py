"""Builds a request's headers, both for sending and for display."""

import string
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple
from urllib.parse import quote
from uuid import UUID

from fencepost import events, traces
from fencepost.subscriptions import templates
from fencepost.subscriptions.conventions import DEFAULT_CONVENTIONS, InstallationConventions
from fencepost.subscriptions.headers import HeaderNameAndValue
from fencepost.subscriptions.options import SendingOptions
from fencepost.subscriptions.signing import SignatureFormat

_TENANT_HEADER_SAFE_CHARS: Final = string.punctuation.replace("%", "")


class Signing(NamedTuple):
    """What a request's signature and its header templates are made from."""

    signature: SignatureFormat
    timestamp: int
    signer: templates.SigningSecretsAndBody | str  # on a page, the mask for what needs the secret
    header_parts: Mapping[str, str]


def effective_user_agent(options: SendingOptions, conventions: InstallationConventions) -> str:
    """Return the ``User-Agent`` of a subscription's requests."""
    return options.user_agent or conventions.user_agent


def build_request_headers(
    options: SendingOptions,
    conventions: InstallationConventions,
    *,
    content_type: str,
    event_id: str,
    event_type: str,
    to_tenant: bool,
    delivery_id: UUID,
    attempt: int,
    token: int | str,
    signing: Signing | None,
    tenant: str | None = None,
    trace: traces.Trace | None = None,
    custom: Sequence[HeaderNameAndValue] = (),
) -> tuple[HeaderNameAndValue, ...]:
    """Return all headers but ``Host``, ``Content-Length`` and ``Connection``, in their order.

    Args:
        options: the subscription's options.
        conventions: the installation's header names and defaults.
        content_type: the media type of the body as it is sent.
        event_id: the ``webhook-id``.
        event_type: the stored type, which has a prefix for test events.
        to_tenant: whether the subscription is a tenant's, which gets no ``tracestate``.
        delivery_id: the delivery's id.
        attempt: the attempt's number, from 1.
        token: the lease's fencing token.
        signing: None leaves out the timestamp, the signature and the header templates.
        tenant: the event's tenant, given only if the subscription is for all tenants (``*``).
        trace: the event's trace context. Other headers of the same names replace it.
        custom: the subscription's own headers.
    """
    headers = [
        ("Content-Type", content_type),
        ("User-Agent", effective_user_agent(options, conventions)),
        ("webhook-id", event_id),
    ]
    if signing:
        headers.append(("webhook-timestamp", str(signing.timestamp)))
        headers += _signature_headers(signing, event_id)
    if signing and options.header_templates:
        templated = templates.render_headers(
            options.header_templates,
            signing.header_parts,
            timestamp=signing.timestamp,
            signer=signing.signer,
        )
        custom = (*custom, *templated)
    names = conventions.header_names
    delivery_headers = [
        (names.delivery, str(delivery_id)),
        (names.attempt, str(attempt)),
        (names.token, str(token)),
        (names.event_type, conventions.event_type_as_sent(event_type, to_tenant=to_tenant)),
    ]
    if events.type_test_event_is_sent_as(event_type):
        delivery_headers.append((names.test, "true"))
    if tenant is not None:
        delivery_headers.append((names.tenant, quote(tenant, safe=_TENANT_HEADER_SAFE_CHARS)))
    # Drop any of Fencepost's headers whose name a custom or signature header already uses.
    if custom or names != DEFAULT_CONVENTIONS.header_names:
        used_names = {name.lower() for name, _ in (*headers, *custom)}
        delivery_headers = [
            header for header in delivery_headers if header[0].lower() not in used_names
        ]
    if trace:
        if to_tenant:  # vendors put users' ids and the like into tracestate
            trace = traces.Trace(trace.parent)
        delivery_headers += _trace_headers(trace, (*headers, *delivery_headers, *custom))
    return (*headers, *delivery_headers, *custom)


def _signature_headers(signing: Signing, event_id: str) -> list[HeaderNameAndValue]:
    signature, timestamp, signer, _ = signing
    if not isinstance(signer, str):
        secrets, body = signer
        return signature.sign(secrets, message_id=event_id, timestamp=timestamp, body=body)
    secret_names = {signature.header, "webhook-signature"}
    sample = signature.sign(["-"], message_id=event_id, timestamp=timestamp, body=b"")
    return [(name, signer if name in secret_names else value) for name, value in sample]


def _trace_headers(
    trace: traces.Trace, others: Sequence[HeaderNameAndValue]
) -> list[HeaderNameAndValue]:
    used_names = {name.lower() for name, _ in others}
    if traces.TRACEPARENT_HEADER in used_names:  # the event's tracestate is of another trace
        return []
    return [(name, value) for name, value in trace.headers().items() if name not in used_names]
