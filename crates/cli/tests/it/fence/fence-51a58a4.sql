-- Refuses writes of a holder that has lost its lock: docs/fencing.md of Lockkeeper.
-- Run it once in each database; running it again changes nothing.

create table if not exists lockkeeper_fence (
  resource text primary key,
  token bigint not null
);

-- Comes first in each transaction that writes to `resource` under a lock, with the lock's token.
-- Fails with SQLSTATE LK001 if a newer token has been here: that transaction writes nothing.
create or replace function lockkeeper_fence(resource text, token bigint) returns void
language plpgsql as $$
#variable_conflict use_column
declare
  newest bigint;
begin
  -- Transactions of one holder run side by side. Those of the next holder wait for them to end.
  perform 1 from lockkeeper_fence f where f.resource = $1 and f.token = $2 for share;
  if found then
    return;
  end if;
  insert into lockkeeper_fence as f values ($1, $2)
    on conflict (resource) do update set token = excluded.token where f.token < excluded.token;
  if found then
    return;
  end if;
  select f.token into newest from lockkeeper_fence f where f.resource = $1;
  if newest = $2 then
    return;
  end if;
  raise exception 'token % of % is out of date: % has written since', $2, $1, newest
    using errcode = 'LK001',
      hint = 'The lock was lost, and somebody else has it. Don''t repeat this transaction.';
end
$$;
