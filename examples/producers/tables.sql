-- The application's own tables. An invoice beyond the customer's credit fails after its event was
-- published, and the rollback takes the event with it.
CREATE TABLE customers (id text PRIMARY KEY, credit integer NOT NULL CHECK (credit >= 0));
CREATE TABLE invoices (id serial PRIMARY KEY, customer text NOT NULL, amount integer NOT NULL);
INSERT INTO customers VALUES ('acme', 10000);
