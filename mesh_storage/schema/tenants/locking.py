"""Lock several tables together, without a deadlock with a service that uses them in any order.

A transaction looks for a deadlock once, after it has waited for `deadlock_timeout`. The migration therefore stops
waiting well before that, releases what it has locked, and tries again. It cannot release the locks of the revision's
earlier statements. If those keep a transaction waiting, it fails with a lock timeout, which `run_migrations` retries.
"""

from mesh_storage.schema.migrations.runner import NON_BLOCKING_TIMEOUT_S

_LONGEST_ATTEMPT_MS = 250
_OPTIONAL_PERIOD_S = 10
_RETRY_PERIOD_S = 20

LOCK_TABLES = f"""
    DECLARE
        patience text := current_setting('lock_timeout');
        safe_wait interval := current_setting('deadlock_timeout')::interval / 2;
        started timestamptz := clock_timestamp();
        deadline timestamptz;
        last_chance timestamptz;
        remaining_ms integer;
        wanted regclass;
        busy regclass;
    BEGIN
        LOOP
            BEGIN
                -- Autovacuum yields only to a long wait. This mode blocks neither readers nor writers meanwhile.
                PERFORM set_config('lock_timeout', '{NON_BLOCKING_TIMEOUT_S}s', true);
                FOR wanted IN
                    SELECT root FROM pg_locks AS held, coalesce(pg_partition_root(held.relation), held.relation) AS root
                    WHERE mode = 'ShareUpdateExclusiveLock' AND root = ANY(required || optional)
                    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
                LOOP
                    EXECUTE concat('LOCK TABLE ', wanted, ' IN SHARE UPDATE EXCLUSIVE MODE');
                END LOOP;
                SELECT min(waitstart) + safe_wait INTO last_chance FROM pg_locks
                WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid));
                -- Most attempts are short, because a busy service is more likely to wait for us than to be slow.
                deadline := least(last_chance, clock_timestamp() + least(
                    safe_wait, interval '10 ms' + random() ^ 4 * interval '{_LONGEST_ATTEMPT_MS} ms'
                ));
                FOR wanted IN SELECT id FROM unnest(required || optional) AS id ORDER BY id = busy DESC, random() LOOP
                    remaining_ms := extract(epoch FROM deadline - clock_timestamp()) * 1000;
                    PERFORM set_config('lock_timeout', greatest(remaining_ms, 1)::text, true);
                    EXECUTE concat('LOCK TABLE ', wanted, CASE WHEN remaining_ms < 1 THEN ' NOWAIT' END);
                END LOOP;
                EXIT;
            EXCEPTION WHEN lock_not_available THEN
                IF clock_timestamp() > least(last_chance, started + interval '{_RETRY_PERIOD_S} s') THEN
                    RAISE;
                END IF;
                IF last_chance IS NOT NULL OR clock_timestamp() > started + interval '{_OPTIONAL_PERIOD_S} s' THEN
                    optional := NULL;
                END IF;
                busy := wanted;
                PERFORM pg_sleep(0.02 + random() * 0.05);
            END;
        END LOOP;
        PERFORM set_config('lock_timeout', patience, true);
    END;
"""
"""PL/pgSQL that locks the tables in the array `required`, and those in `optional` unless they stay busy."""
