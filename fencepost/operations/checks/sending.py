"""Checks of what keeps webhooks and e-mail from being sent."""

from collections.abc import Iterator, Sequence
from typing import Any

from psycopg import Connection

from fencepost.deliveries.reasons import DOUBT_BY_WHOSE, REASON_BY_CODE, Whose
from fencepost.errors import InvalidInputError
from fencepost.health.diagnosis import is_wait_too_long
from fencepost.models import ErrorClass
from fencepost.operations.checks.findings import (
    MAX_NAMES_PER_FINDING,
    DoctorFinding,
    ok,
    problem,
    warning,
)
from fencepost.settings import Settings
from fencepost.store.health import diagnoses, mail
from fencepost.store.health.status import DatabaseStatus
from fencepost.store.installation import checks
from fencepost.store.sending.refused_rows import read_refused_row_groups
from fencepost.subscriptions.urls import check_url
from fencepost.text import format_duration, format_timestamp


def check_holds(status: DatabaseStatus) -> Iterator[DoctorFinding]:
    """Report each standing hold."""
    for hold in status.holds:
        age = status.age_of(hold.started_at)
        report = problem if hold.is_forgotten(status.now) else warning
        yield report(
            "hold",
            f"sending of {hold.subject} has been on hold for"
            f" {format_duration(age * 1000)}, by {hold.started_by}: {hold.reason}",
            f"fencepost hold release {hold.id}",
        )


def check_rows_database_refused(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Report the deliveries and events that were set aside because the database refused them."""
    for group in read_refused_row_groups(conn):
        message = f"{group.summary} (see: fencepost {group.row_kind} show {group.example})"
        yield problem("set aside", message, group.advice)


def check_outbound_connectivity(status: DatabaseStatus) -> Iterator[DoctorFinding]:
    """Check outbound connectivity, based on the last hour's requests."""
    outcomes = checks.count_by_network_error(status.conn)
    yield from _check_receivers_answer(status, outcomes)
    for outcome in outcomes:
        if outcome.error == ErrorClass.ADDRESS_FORBIDDEN:
            if outcome.is_blocked_for_tenants:
                setting = "FENCEPOST_TENANT_ALLOW_NETWORKS"
            else:
                setting = "FENCEPOST_ALLOW_NETWORKS"
            yield warning(
                "egress",
                f"{outcome.deliveries} recent deliveries, such as those of {outcome.subscription},"
                " were blocked because the address is not allowed",
                f"use a public address, or add the endpoint's network to {setting}",
            )


def _check_receivers_answer(
    status: DatabaseStatus, outcomes: Sequence[checks.DeliveriesByNetworkError]
) -> Iterator[DoctorFinding]:
    answered_at = max((each.latest_at for each in outcomes if each.error is None), default=None)
    silence = status.age_of(answered_at)
    is_ours = any(each.failing_since for each in status.routes) or (
        REASON_BY_CODE[ErrorClass.LOCAL_ERROR] in status.survey.problems_by_reason()
    )
    is_recent = answered_at is not None and not is_wait_too_long(silence)
    fix = "check DNS, firewall and proxy on the workers' hosts"
    whose = status.survey.whose
    if is_ours:
        whom = "some receivers do not answer" if is_recent else "no receiver answers"
        yield problem("egress", f"{whom}, because our requests cannot leave", fix)
    elif doubt := DOUBT_BY_WHOSE.get(whose):
        report = warning if whose is Whose.UNKNOWN else problem
        doubted = (each for each in status.survey.found.values() if each.whose == whose)
        errors = sorted({one.reason.code for each in doubted for one in each.problems})
        message = f"requests fail with: {', '.join(errors)}. {doubt}"
        yield report(
            "egress", message, f"send a test to another customer; if that fails too, {fix}"
        )
    elif is_recent:
        yield ok("egress", "receivers answer")


def check_delivery_health(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Report why deliveries fail or wait. Causes that are not our fault are only warnings."""
    survey = diagnoses.survey_subscription_health(conn, maximum=None)
    totals = diagnoses.count_total_and_paused(conn)
    for reason, affected in survey.problems_by_reason().items():
        _, first = affected[0]
        names = ", ".join(
            f"{each.subscription_full_name} is {each.health}"
            for each, _ in affected[:MAX_NAMES_PER_FINDING]
        )
        unnamed_count = len(affected) - MAX_NAMES_PER_FINDING
        others = f", and {unnamed_count:,} more have this" if unnamed_count > 0 else ""
        example_hint = (
            f" (see: fencepost delivery show {first.example_id})" if first.example_id else ""
        )
        report = problem if reason.is_our_blocker else warning
        message = f"{names}{others}: {first.detail}{example_hint}"
        is_egress = all(each.whose in {Whose.OURS, Whose.SUSPECT} for each, _ in affected)
        advice = "see egress" if is_egress and not reason.is_ours else reason.advice_for_operator
        yield report("subscriptions", message, advice)
    yield from _check_stops(totals)
    if not survey.found:
        yield ok("subscriptions", "none is failing or late")


def _check_stops(totals: diagnoses.SubscriptionPauseCounts) -> Iterator[DoctorFinding]:
    paused, tenant_paused = REASON_BY_CODE["paused"], REASON_BY_CODE["tenant_paused"]
    for count, state, advice in (
        (totals.paused - totals.failing, f"paused: {paused.detail}", paused.advice),
        (
            totals.failing,
            "paused, and the endpoint had kept failing or answered 410",
            "send a test; if that fails too, ask the customer or remove the subscription",
        ),
        (totals.tenant_paused, f"paused: {tenant_paused.detail}", tenant_paused.advice),
        (totals.gone, "off after a 410", "turn on what should get events, and remove the rest"),
    ):
        if count:
            verb = "is" if count == 1 else "are"
            message = f"{count:,} {verb} {state} (see: fencepost subscription list)"
            yield warning("subscriptions", message, advice)


def check_tenant_urls_allowed(conn: Connection[Any], settings: Settings) -> Iterator[DoctorFinding]:
    """Check tenants' endpoints against the URL rules, as far as possible without DNS lookups."""
    rules = settings.endpoint_url_rules.with_tenant_allowlist()
    refusals = []
    for origin in checks.list_tenant_ip_url_origins(conn):
        try:
            check_url(origin, rules)
        except InvalidInputError as error:
            refusals.append(f"{origin}: {error}")
    if refusals:
        yield warning(
            "tenants",
            f"nothing is sent to {len(refusals)} of their servers, such as {refusals[0]}",
            "change these URLs or that setting, then replay their dead letters",
        )


def check_client_cert_expiry(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Warn of client certificates that have expired, or soon will."""
    for name, tenant, expires_at, is_past in checks.list_expiring_certificates(conn):
        owner = name if tenant is None else f"{name} (tenant {tenant})"
        verb = "expired" if is_past else "expires"
        yield warning(
            "certificates",
            f"the client certificate of {owner} {verb} at {format_timestamp(expires_at)}",
            "give the subscription a renewed certificate and its key",
        )


def check_token_expiry(status: DatabaseStatus) -> Iterator[DoctorFinding]:
    """Warn of operators' API tokens that are in use, and expire soon or just have."""
    for token in status.expiring_tokens:
        fix = f"give its user a new one, then run: fencepost token remove {token.id}"
        yield warning("tokens", f"the API token {token}", fix)


def check_unsent_mail(conn: Connection[Any]) -> Iterator[DoctorFinding]:
    """Warn of e-mail that the mail server has not accepted."""
    count, error = mail.read_send_failure_summary(conn)
    if count:
        noun_and_verb = "e-mail was" if count == 1 else "e-mails were"
        yield warning(
            "mail",
            f"{count} {noun_and_verb} not sent: {error}",
            "check FENCEPOST_SMTP_URL and the address, then run: fencepost mail test ADDRESS;"
            f" workers try for {mail.GIVE_UP_ON_MAIL_AFTER.days} days, unless the address is"
            " unknown or the message is a test",
        )


def check_mail_tried_recently(conn: Connection[Any], settings: Settings) -> Iterator[DoctorFinding]:
    """Warn if no e-mail was tried lately. Only workers can reach the mail server to test it."""
    if settings.mail_from and not mail.was_any_mail_attempted(conn):
        yield warning(
            "mail",
            "no e-mail has been tried lately, so it is not known whether the mail server works",
            "fencepost mail test ADDRESS",
        )
