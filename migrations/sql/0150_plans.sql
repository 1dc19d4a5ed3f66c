ALTER TABLE webhook_subscriptions
    ADD COLUMN version bigint NOT NULL DEFAULT 1,
    ADD COLUMN metadata jsonb NOT NULL DEFAULT '{}',
    ADD COLUMN managed boolean NOT NULL DEFAULT false,
    ADD COLUMN customer_max_in_flight integer CONSTRAINT customer_limit_is_positive CHECK (customer_max_in_flight > 0),
    ADD COLUMN customer_rate_limit_per_second double precision
        CONSTRAINT customer_rate_is_positive CHECK (customer_rate_limit_per_second > 0);

ALTER TABLE webhook_tenants
    ADD COLUMN max_endpoints integer CONSTRAINT max_endpoints_is_a_count CHECK (max_endpoints >= 0);
