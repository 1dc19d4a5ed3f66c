"""Creating, revoking and authenticating API tokens."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Final
from uuid import UUID

from fencepost.access.identities import CUSTOMER_ROLE
from fencepost.deliveries.filters import parse_uuid_or_none
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError
from fencepost.models import ApiToken
from fencepost.operations.context import OperationContext
from fencepost.store.access import identities
from fencepost.store.access.duplicate_tokens import refuse_duplicate_token
from fencepost.store.rows import read_database_time

MAX_TOKENS_PER_TENANT: Final = 20


def create_token(
    ctx: OperationContext,
    name: str,
    *,
    role: str,
    scopes: Sequence[str] | None = None,
    days: int | None = None,
    tenant: str | None = None,
    parent: ApiToken | None = None,
    allow_duplicate: bool = False,
) -> tuple[ApiToken, str]:
    """Return a new token and its text. ``parent`` is the caller's own token, which limits it."""
    life = None if days is None else timedelta(days=days)
    params = {"name": name, "role": role, "scopes": scopes, "days": days, "tenant": tenant}
    with ctx.audited_transaction("token.create", request_params=params) as (conn, actor):
        tenant = ctx.caller.tenant_to_act_for(tenant)
        if ctx.caller.is_customer and len(list_customer_tokens(ctx)) >= MAX_TOKENS_PER_TENANT:
            message = f"You can have {MAX_TOKENS_PER_TENANT} tokens. Revoke one first."
            raise InvalidInputError("name", message)
        token, text = identities.create_token(
            conn,
            name,
            role=role,
            scopes=scopes,
            life=life,
            tenant=tenant,
            actor=actor,
            parent=parent,
        )
        if not allow_duplicate:
            refuse_duplicate_token(conn, token)
    return token, text


def list_customer_tokens(ctx: OperationContext) -> list[ApiToken]:
    """Return the calling customer's valid tokens. Its tenant's other tokens stay hidden."""
    now = read_database_time(ctx.conn)
    return [
        token
        for token in identities.list_tokens(ctx.conn, tenant=ctx.caller.tenant)
        if token.role == CUSTOMER_ROLE and not token.revoked_at
        if token.expires_at is None or token.expires_at > now
    ]


def revoke_token(ctx: OperationContext, id_: UUID) -> tuple[ApiToken, list[ApiToken]]:
    """Revoke a token. Return it and the tokens that were made with it, which stay valid."""
    with ctx.audited_transaction("token.revoke", id_) as (conn, actor):
        if ctx.caller.is_customer and all(own.id != id_ for own in list_customer_tokens(ctx)):
            raise NotFoundError(f"There is no token {id_} to revoke.")
        token = identities.revoke_token(conn, id_, actor=actor)
        return token, identities.list_descendant_tokens(conn, id_)


def revoke_matching_tokens(
    ctx: OperationContext, name_or_id: str, tenant: str | None
) -> tuple[list[ApiToken], list[ApiToken]]:
    """Revoke the tokens with a name or id. Return them and the tokens that were made with them."""
    with ctx.audited_transaction("token.revoke", name_or_id) as (conn, actor):
        tokens = _find_tokens_to_revoke(identities.list_tokens(conn, tenant=tenant), name_or_id)
        for token in tokens:
            identities.revoke_token(conn, token.id, actor=actor)
        children = {
            child.id: child
            for parent in tokens
            for child in identities.list_descendant_tokens(conn, parent.id)
        }
    return tokens, list(children.values())


def _find_tokens_to_revoke(all_tokens: Sequence[ApiToken], name_or_id: str) -> list[ApiToken]:
    """Return the unrevoked tokens with this id or name. Raise if they span several tenants."""
    matches = [token for token in all_tokens if token.id == parse_uuid_or_none(name_or_id)]
    matches = matches or [token for token in all_tokens if token.name == name_or_id]
    # An unbound token takes precedence even if it is revoked, so that repeating the command
    # cannot revoke a tenant's token of the same name.
    unbound = [token for token in matches if token.tenant is None]
    tokens = [token for token in unbound or matches if token.revoked_at is None]
    if len({token.tenant for token in tokens}) > 1:
        raise ConflictError(
            f"Several tenants have a token {name_or_id!r}; give --tenant or its id."
        )
    if not tokens:
        raise NotFoundError(f"There is no token {name_or_id!r} to revoke.")
    return tokens


def authenticate_token(ctx: OperationContext, text: str) -> ApiToken | None:
    """Return a valid token, and record its use. A portal-only host accepts only customers'."""
    with ctx.transaction() as conn:
        token = identities.authenticate_token(conn, text)
    if token and ctx.settings.portal_only and token.role != CUSTOMER_ROLE:
        return None
    return token
