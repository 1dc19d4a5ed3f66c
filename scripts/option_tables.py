"""The reference's tables of settings and of a subscription's options, in sections."""

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from markdown_tables import table

from fencepost.settings import SETTING_DEFINITIONS
from fencepost.settings.choices import REMEMBERED
from fencepost.settings.table import SettingDefinition
from fencepost.subscriptions.options import OPTIONS_BY_NAME, SCHEDULE_FIELDS, OptionDefinition

_SIGNATURE: Final = (
    "signature_scheme signature_header signature_algorithm signature_encoding signature_prefix"
    " signature_content signature_timestamp_header standard_signature"
)
_SETTINGS_BY_HEADING: Final = {
    "Required": "database_url environment keys endpoint_keys secret_key",
    "Dashboard": "bind dashboard_url trusted_hosts proxy_hops keepalive_seconds"
    " dashboard_processes notice",
    "E-mail": "smtp_url mail_from alert_emails",
    "Portal": "public_url portal_origins portal_name portal_logo portal_accent portal_page"
    " portal_listen_help portal_only public_docs tenant_max_endpoints tenant_replays_per_hour",
    "Where requests may go": "allow_http allow_networks tenant_allow_networks outgoing_proxy"
    " outgoing_proxy_resolves outgoing_proxy_bypass legacy_ciphers",
    "Storage": "retention_days dead_letter_retention_days audit_retention_days keep_responses"
    " max_payload_bytes max_batch_bytes require_sealed rebuild_indexes replica_url"
    " connection_limit schema",
    "Workers": "deadline_seconds connect_seconds concurrency max_in_flight_per_subscription"
    " max_bytes_in_flight lease_seconds transport doorbell worker_bind node_name log_format",
    "Your name on requests": "header_prefix event_type_header user_agent",
    "Defaults for new subscriptions": f"retry_preset off_when_gone http_method {_SIGNATURE}"
    " header_templates",
    "Single sign-on": "oidc_issuer oidc_client_id oidc_client_secret oidc_auth_method oidc_scopes"
    " oidc_role_claim oidc_roles oidc_default_role oidc_name",
    "Hosting platforms": "platform admin_name admin_password admin_token",
    "The relay": "outbox outbox_compression",
    "Development": "home practice_port",
}
_OPTIONS_BY_HEADING: Final = {
    "Options for the events": "event_types filter transform transform_content_type",
    "Options for retries": "retry_preset retry_statuses no_retry_statuses max_attempts"
    " backoff_base_seconds backoff_cap_seconds off_when_gone",
    "Options for pace and order": "rate_limit_per_second max_in_flight ordered"
    " customer_rate_limit_per_second customer_max_in_flight",
    "Options for the request": "deadline_seconds http_method user_agent header_templates"
    " certificate_authority success_statuses success_text failure_text",
    "Options for the signature": _SIGNATURE,
    "Options for your application": "metadata managed",
}


def settings() -> str:
    """Return every setting, with the required ones first."""
    rows = {
        each.field_name: (f"`{each.name}`", f"{each.shown} {each.unit}".strip(), _explain(each))
        for each in SETTING_DEFINITIONS
    }
    return "\n\n".join(_sections(_SETTINGS_BY_HEADING, ("Variable", "Default", "Meaning"), rows))


def _explain(setting: SettingDefinition) -> str:
    mark = " *Remembered.*" if setting.field_name in REMEMBERED else ""
    return f"{setting.help}.{mark}"


def options() -> str:
    """Return every option of a subscription."""
    rows = {
        name: (f"`{name}`<br>`{option.flag}`", _describe(option))
        for name, option in OPTIONS_BY_NAME.items()
    }
    return "\n\n".join(_sections(_OPTIONS_BY_HEADING, ("Field and flag", "Meaning"), rows))


def _sections(
    names_by_heading: Mapping[str, str],
    columns: tuple[str, ...],
    rows: Mapping[str, tuple[str, ...]],
) -> Iterator[str]:
    _require_each_once(" ".join(names_by_heading.values()).split(), rows)
    for heading, names in names_by_heading.items():
        yield f"### {heading}"
        yield table(columns, [rows[name] for name in names.split()])


def _require_each_once(placed: list[str], names: Collection[str]) -> None:
    if misplaced := [name for name in names if placed.count(name) != 1]:
        raise ValueError(f"put {', '.join(misplaced)} under one heading in {__name__}.py")


def _describe(option: OptionDefinition) -> str:
    default = ", ".join(option.default) if isinstance(option.default, tuple) else option.default
    sentences = [option.help, f"It takes {option.kind.valid_values_text}."]
    if default not in (None, "", {}) and option.name not in SCHEDULE_FIELDS:  # a table has those
        default_text = default if isinstance(default, str) else str(default).lower()
        sentences.append(f"The default is `{default_text.removesuffix('.0')}`.")
    if option.has_setting:
        sentences.append(f"`FENCEPOST_{option.name.upper()}` sets [the default](#defaults).")
    if option.by_customers:
        sentences.append("*Customers may set it.*")
    return " ".join(sentences)
