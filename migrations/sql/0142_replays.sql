ALTER TABLE webhook_replays
    ADD sending bigint NOT NULL DEFAULT 0,
    ADD paused_parts integer NOT NULL DEFAULT 0,
    ADD waits_for text,
    ADD seconds_left double precision;

ALTER TABLE webhook_replay_parts
    ADD skipped bigint NOT NULL DEFAULT 0,
    ADD sending bigint NOT NULL DEFAULT 0,
    ADD delivered bigint NOT NULL DEFAULT 0,
    ADD failed bigint NOT NULL DEFAULT 0,
    ADD passed_on bigint NOT NULL DEFAULT 0,
    ADD recent boolean[] NOT NULL DEFAULT '{}',
    ADD paused_reason text,
    ADD waits_for text,
    ADD listed bigint NOT NULL DEFAULT 0,
    ADD is_listed boolean NOT NULL DEFAULT false,
    ADD front_position bigint DEFAULT 0,
    ADD front_id uuid NOT NULL DEFAULT '00000000-0000-0000-0000-000000000000',
    ADD successes double precision NOT NULL DEFAULT 0,
    ADD pace double precision NOT NULL DEFAULT 0,
    ADD measured_seconds double precision NOT NULL DEFAULT 0,
    ADD measured_at timestamptz,
    ADD rate_used_until timestamptz;
