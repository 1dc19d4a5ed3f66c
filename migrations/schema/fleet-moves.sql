-- Written by `make docs`, for reading. To change the schema, add a migration.

-- On the owner: the unfinished moves of tenants between nodes.
CREATE TABLE webhook_moves (
    tenant text NOT NULL COLLATE pg_catalog."C",
    source text COLLATE pg_catalog."C",
    target text COLLATE pg_catalog."C",
    started_at timestamp with time zone DEFAULT fencepost_now() NOT NULL
);
ALTER TABLE ONLY webhook_moves
    ADD CONSTRAINT webhook_moves_pkey PRIMARY KEY (tenant);
ALTER TABLE ONLY webhook_moves
    ADD CONSTRAINT move_source_exists FOREIGN KEY (source) REFERENCES webhook_nodes(name) ON DELETE SET NULL;
ALTER TABLE ONLY webhook_moves
    ADD CONSTRAINT move_target_exists FOREIGN KEY (target) REFERENCES webhook_nodes(name) ON DELETE SET NULL;
GRANT SELECT ON TABLE webhook_moves TO fencepost_worker;
GRANT SELECT ON TABLE webhook_moves TO fencepost_dashboard;


-- On the source: rows that have left their tables, until the target has them.
CREATE TABLE webhook_parcels (
    tenant text NOT NULL COLLATE pg_catalog."C",
    id uuid NOT NULL,
    relation text NOT NULL,
    columns text[] NOT NULL,
    content text NOT NULL
);
ALTER TABLE ONLY webhook_parcels ALTER COLUMN content SET STORAGE EXTERNAL;
ALTER TABLE ONLY webhook_parcels
    ADD CONSTRAINT webhook_parcels_pkey PRIMARY KEY (tenant, id, relation);


-- On the target: the parcels that it has, until the move ends.
CREATE TABLE webhook_receipts (
    tenant text NOT NULL COLLATE pg_catalog."C",
    id uuid NOT NULL
);
ALTER TABLE ONLY webhook_receipts
    ADD CONSTRAINT webhook_receipts_pkey PRIMARY KEY (tenant, id);
GRANT SELECT ON TABLE webhook_receipts TO fencepost_worker;


-- On the source: deliveries that left unfinished. Their trail stays, and `fencepost verify` must not miss them.
CREATE TABLE webhook_departures (
    delivery_id uuid NOT NULL,
    seq integer NOT NULL
);
ALTER TABLE ONLY webhook_departures
    ADD CONSTRAINT webhook_departures_pkey PRIMARY KEY (delivery_id, seq);
GRANT SELECT ON TABLE webhook_departures TO fencepost_worker;
GRANT SELECT ON TABLE webhook_departures TO fencepost_dashboard;
