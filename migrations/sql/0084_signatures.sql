ALTER TABLE webhook_subscriptions
    ADD COLUMN signature_algorithm text,
    ADD COLUMN signature_encoding text,
    ADD COLUMN signature_prefix text,
    ADD COLUMN signature_content text,
    ADD COLUMN signature_timestamp_header text,
    ADD COLUMN standard_signature boolean NOT NULL DEFAULT false,
    ADD COLUMN transform_content_type text,
    DROP CONSTRAINT webhook_subscriptions_signature_scheme_check,
    ADD CONSTRAINT webhook_subscriptions_signature_scheme_check
        CHECK (signature_scheme IN ('standard', 'stripe', 'prefixed', 'ed25519', 'github', 'shopify', 'svix', 'custom'));
