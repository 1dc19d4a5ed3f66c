-- 0.8.0 did not note up to when it deleted statistics. Its retention gives the time, unless the oldest hour is older.
UPDATE webhook_rollup_progress p
   SET expired_upto = least(
           (SELECT date_bin('1 hour', p.folded_upto - r.keep, 'epoch') FROM webhook_retention r),
           (SELECT min(r.starts_at) FROM webhook_rollups r
             WHERE r.subscription_id = '00000000-0000-0000-0000-000000000000' AND r.minutes = 60),
           p.folded_upto)
 WHERE p.outcomes_since > 'epoch' AND p.folded_upto > 'epoch';
