"""A delivery's request as shell commands for the user to copy. No command contains a secret."""

import re
from collections.abc import Sequence
from typing import Final

from fencepost.subscriptions import signing

MAX_BODY_BYTES_IN_CURL: Final = 8_192  # the copyable shell command reads a larger body from a file
_BASE64_HMAC_KEY_SNIPPET: Final = (
    'KEY=hexkey:$(printf %s "${WEBHOOK_SECRET#whsec_}" | openssl base64 -d -A'
    " | od -An -v -tx1 | tr -d ' \\n')"
)  # fmt: skip
_TEXT_HMAC_KEY_SNIPPET: Final = 'KEY="key:$WEBHOOK_SECRET"'
_OPENSSL_ARGS_BY_ENCODING: Final = {
    "hex": '-r | cut -d" " -f1',
    "base64": "-binary | openssl base64 -A",
}


def shell_quote(text: str) -> str:
    """Quote text for a POSIX shell."""
    return "'" + text.replace("'", "'\\''") + "'"


def manual_send_commands(
    *,
    url: str,
    signature: signing.SignatureFormat,
    message_id: str,
    headers: Sequence[tuple[str, str]],
    body: str | None,
    file_name: str,
    has_certificate: bool = False,
    method: str = "POST",
) -> str:
    """Return shell commands that sign a request with the user's secret and send it.

    The user fills in the masked parts of ``url`` and ``headers``. If ``body`` is None or too
    large, the commands read it from ``file_name``. ``headers`` must not include the timestamp.
    They run in a subshell, so that a refusal sends nothing and leaves the terminal open.
    """
    is_inline = body is not None and len(body.encode()) <= MAX_BODY_BYTES_IN_CURL
    body_out = 'printf %s "$BODY"' if is_inline else 'cat "$BODY"'
    body_or_file = (body or "") if is_inline else file_name
    # An interactive zsh has no comments, so notes are arguments of ":".
    lines = ["("]
    if signature.scheme == "ed25519":
        lines.append(": 'This is not signed, since the private key is never shown. A replay is.'")
    else:
        lines.append(': "${WEBHOOK_SECRET:?export it first, since it is not shown here}"')
    if any("***" in text for text in (url, *(value for _, value in headers))):
        lines.append(": 'Fill in the masked parts.'")
    lines += [f"URL={shell_quote(url)}", f"BODY={shell_quote(body_or_file)}"]
    if not is_inline:
        lines.append(
            '[ -s "$BODY" ] || { echo "Nothing was sent. Download $BODY to here." >&2; exit 1; }'
        )
    lines.append(f"ID={shell_quote(message_id)}; TS=$(date +%s)")
    commands, signature_headers = _signing_shell_commands(signature, body_out)
    lines += commands
    lines.append(f'{body_out} | curl -sS -i -X {method} "$URL" \\')
    lines += [f"  -H {shell_quote(f'{name}: {value}')} \\" for name, value in headers]
    lines += [
        '  -H "webhook-id: $ID" -H "webhook-timestamp: $TS" \\',
        *(
            f'  -H {shell_quote(name + ": ")}"{value}" \\'
            for name, value in signature_headers.items()
        ),
    ]
    if has_certificate:
        lines.append("  --cert client-certificate.pem --key client-key.pem \\")
    lines += ["  --data-binary @-", ")"]
    return "\n".join(lines)


def _signing_shell_commands(
    signature: signing.SignatureFormat, body_out: str
) -> tuple[list[str], dict[str, str]]:
    """Return the commands that sign, and the headers with values for the shell to expand."""

    def hmac_command(before: str, encoding: str, algorithm: str = "sha256") -> str:
        output = _OPENSSL_ARGS_BY_ENCODING[encoding]
        digest = f'openssl dgst -{algorithm} -mac HMAC -macopt "$KEY" {output}'
        return f'$({{ printf %s "{before}"; {body_out}; }} | {digest})'

    standard = f"v1,{hmac_command('$ID.$TS.', 'base64')}"
    time = "${TS}000" if "_ms" in signature.content else "${TS}"
    headers = {"svix-id": "$ID"} if signature.scheme == "svix" else {}
    if signature.timestamp_header:
        headers[signature.timestamp_header] = time
    if signature.header:
        headers[signature.header] = "$SIGNATURE"
    if signature.scheme == "ed25519":
        return [], {}
    if signature.has_key_in_base64:
        if signature.with_standard:
            headers["webhook-signature"] = "$SIGNATURE"
        return [_BASE64_HMAC_KEY_SNIPPET, f'SIGNATURE="{standard}"'], headers
    before = re.sub(r'["$]', r"\\\g<0>", signature.signed_text_before_body("\0")).replace(
        "\0", time
    )
    value = hmac_command(before, signature.encoding, signature.algorithm)
    prefix = shell_quote(signature.prefix) if signature.fits_one_signature_only else '"t=$TS,v1="'
    lines = [_TEXT_HMAC_KEY_SNIPPET, f'SIGNATURE={prefix}"{value}"']
    if signature.with_standard:
        lines += [
            f"case $WEBHOOK_SECRET in whsec_*) {_BASE64_HMAC_KEY_SNIPPET};; esac",
            f'STANDARD="{standard}"',
        ]
        headers["webhook-signature"] = "$STANDARD"
    return lines, headers
