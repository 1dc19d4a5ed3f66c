CREATE OR REPLACE FUNCTION webhook_keep_flow() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
BEGIN
    IF NEW.removed_at IS NULL
       AND (NEW.ordered OR num_nonnulls(NEW.max_in_flight, NEW.rate_limit_per_second,
                                        NEW.customer_max_in_flight, NEW.customer_rate_limit_per_second) > 0) THEN
        INSERT INTO webhook_flows (subscription_id) VALUES (NEW.id) ON CONFLICT (subscription_id) DO NOTHING;
    ELSE
        DELETE FROM webhook_flows WHERE subscription_id = NEW.id;
    END IF;
    IF NEW.ordered AND (TG_OP = 'INSERT' OR NOT OLD.ordered) THEN
        PERFORM pg_advisory_xact_lock(hashtextextended('webhook_fan_out', 0));
        UPDATE webhook_deliveries SET is_ordered = true
         WHERE subscription_id = NEW.id AND NOT is_ordered
           AND current_state IN ('ENCRYPTED', 'RETRIED', 'LEASED', 'ATTEMPTED');
    END IF;
    RETURN NULL;
END $$;

DROP TRIGGER webhook_subscriptions_flow ON webhook_subscriptions;
CREATE TRIGGER webhook_subscriptions_flow
    AFTER INSERT OR UPDATE OF tenant, max_in_flight, rate_limit_per_second, customer_max_in_flight,
                              customer_rate_limit_per_second, ordered, removed_at
    ON webhook_subscriptions FOR EACH ROW EXECUTE FUNCTION webhook_keep_flow();
