-- Lockkeeper's fence: rejects transactions of a client that has lost its lock
-- (docs/concepts/fencing.md).
-- Requires PostgreSQL 11 or later.
--
-- Upgrades the first fence on the search_path and keeps its rows and privileges. If there is none,
-- installs one in the current schema.

do $install$
declare
  original_path text := current_setting('search_path');
  fence_schema name;
  own_table regclass;
  other_tables text;
begin
  select s.name into fence_schema
    from unnest(current_schemas(false)) with ordinality as s(name, rank)
    order by to_regprocedure(format('%I.lockkeeper_fence(text, bigint)', s.name)) is null, s.rank
    limit 1;
  if not found then
    raise exception 'cannot install the fence: search_path names no usable schema'
      using errcode = 'invalid_schema_name', hint = 'Set search_path to the target schema.';
  end if;

  -- An earlier version of the function finds its table on the caller's path. Binding it to a
  -- different table would forget the newest tokens.
  own_table := to_regclass(format('%I.lockkeeper_fence', fence_schema));
  select string_agg(format('%s.%I', relnamespace::regnamespace, relname), ', ') into other_tables
    from pg_class
    where relname = 'lockkeeper_fence' and relkind = 'r' and relpersistence <> 't'
      and oid is distinct from own_table;
  if other_tables is not null and exists (
    select from pg_proc
      where oid = to_regprocedure(format('%I.lockkeeper_fence(text, bigint)', fence_schema))
        and (proconfig is null or own_table is null)
  ) then
    if own_table is null or own_table <> to_regclass('lockkeeper_fence') then
      raise exception 'cannot upgrade the fence in schema %: its tokens may be in %',
          fence_schema, other_tables
        using errcode = 'object_not_in_prerequisite_state',
          hint = 'Move the function and the table that it uses into the same schema.';
    end if;
    raise warning 'the fence in schema % no longer uses %, whatever the search_path',
        fence_schema, other_tables
      using hint = 'If its callers used such a table, copy the newer tokens from there.';
  end if;

  -- The function keeps this path. Unless pg_temp is listed, temporary tables are searched first.
  perform set_config('search_path', format('%I, pg_temp', fence_schema), true);

  create table if not exists lockkeeper_fence (
    resource text primary key,
    token bigint not null
  );

  -- Call this first in every transaction that writes to `resource`, with the lock's fencing token.
  -- Fails with SQLSTATE LK001 if a newer token has been committed.
  create or replace function lockkeeper_fence(resource text, token bigint) returns void
  language plpgsql set search_path from current as $fence$
  #variable_conflict use_column
  declare
    -- Shared row locks overtake a waiting writer, so a stale connection pool could starve the new
    -- holder. Advisory lock requests queue behind a waiting exclusive request.
    lock_key bigint := hashtextextended($1, 'lockkeeper_fence'::regclass::oid::bigint);
    newest bigint;
  begin
    if $1 is null or $2 is null then
      raise exception 'lockkeeper_fence: resource and token must not be null'
        using errcode = 'not_null_violation';
    end if;

    select f.token into newest from lockkeeper_fence f where f.resource = $1;
    if newest is null or newest < $2 then
      begin
        perform pg_advisory_xact_lock(lock_key);
        insert into lockkeeper_fence as f values ($1, $2)
          on conflict (resource) do update set token = excluded.token
          where f.token < excluded.token;
        if found then
          return;
        end if;
        -- Another transaction advanced the fence first. Rolling this block back releases the
        -- exclusive locks, so that transactions with the same token run concurrently.
        raise sqlstate 'LK000';
      exception when sqlstate 'LK000' then
        select f.token into newest from lockkeeper_fence f where f.resource = $1;
      end;
    end if;

    if newest = $2 then
      perform pg_advisory_xact_lock_shared(lock_key);
      -- A locking read returns the latest token, or fails if the snapshot is too old to see it.
      select f.token into newest from lockkeeper_fence f where f.resource = $1 for share;
    end if;

    if newest = $2 then
      return;
    elsif newest > $2 then
      raise exception 'token % of % is out of date: % has written since', $2, $1, newest
        using errcode = 'LK001', hint = 'The lock was lost. Do not retry this transaction.';
    end if;
    raise exception 'the fence of % was reset concurrently', $1
      using errcode = 'serialization_failure', hint = 'Retry the transaction.';
  end
  $fence$;

  perform set_config('search_path', original_path, true);
end
$install$;
