-- The application's own table. An invoice above the limit fails after its event was published, and
-- the rollback takes the event with it.
CREATE TABLE invoices (
    id text PRIMARY KEY,
    customer text NOT NULL,
    amount integer NOT NULL CHECK (amount <= 10000)
);
