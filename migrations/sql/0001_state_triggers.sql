-- The WHEN clauses do the checking, and the function only raises the error. The update triggers run AFTER,
-- because a BEFORE UPDATE trigger would lock and copy each row once more.
CREATE OR REPLACE TRIGGER webhook_deliveries_legal_move AFTER UPDATE ON webhook_deliveries FOR EACH ROW
    WHEN ((OLD.current_state || '>' || NEW.current_state || '+' || (NEW.seq - OLD.seq)::text <> ALL ('{ATTEMPTED>DELIVERED+1,ATTEMPTED>DLQ+2,ATTEMPTED>RETRIED+2,DELIVERED>RETRIED+2,DLQ>DLQ+2,DLQ>RETRIED+2,ENCRYPTED>DLQ+2,ENCRYPTED>LEASED+1,LEASED>ATTEMPTED+1,LEASED>DLQ+2,LEASED>RETRIED+2,RECEIVED>ENCRYPTED+1,RETRIED>DELIVERED+2,RETRIED>DLQ+2,RETRIED>LEASED+1,RETRIED>RETRIED+2}')
           AND (NEW.current_state <> OLD.current_state OR NEW.seq <> OLD.seq))
          OR NEW.fencing_token <> OLD.fencing_token + (NEW.current_state = 'LEASED' AND OLD.current_state <> 'LEASED')::int
          OR NEW.attempt_count <> OLD.attempt_count + (NEW.current_state = 'ATTEMPTED' AND OLD.current_state <> 'ATTEMPTED')::int
          OR NEW.worker_id <> OLD.worker_id)
    EXECUTE FUNCTION webhook_refuse_move();
ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_deliveries_legal_move;

CREATE OR REPLACE TRIGGER webhook_deliveries_legal_values AFTER UPDATE OF budget_start, id, event_id, subscription_id, event_type, created_at ON webhook_deliveries FOR EACH ROW
    WHEN (NEW.budget_start < OLD.budget_start
          OR NEW.id <> OLD.id
          OR NEW.event_id <> OLD.event_id
          OR NEW.subscription_id <> OLD.subscription_id
          OR NEW.event_type <> OLD.event_type
          OR NEW.created_at <> OLD.created_at)
    EXECUTE FUNCTION webhook_refuse_move();
ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_deliveries_legal_values;

CREATE OR REPLACE TRIGGER webhook_deliveries_legal_start BEFORE INSERT ON webhook_deliveries FOR EACH ROW
    WHEN (NEW.current_state NOT IN ('ENCRYPTED', 'RECEIVED')
          OR NEW.attempt_count <> 0
          OR NEW.fencing_token <> 0
          OR NEW.budget_start <> 0
          OR NEW.expiries <> 0
          OR NEW.seq <> (CASE NEW.current_state WHEN 'RECEIVED' THEN 1 ELSE 2 END))
    EXECUTE FUNCTION webhook_refuse_move();
ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_deliveries_legal_start;

CREATE OR REPLACE TRIGGER webhook_deliveries_legal_end BEFORE DELETE ON webhook_deliveries FOR EACH ROW
    WHEN (OLD.current_state NOT IN ('DELIVERED', 'DLQ'))
    EXECUTE FUNCTION webhook_refuse_move();
ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_deliveries_legal_end;
