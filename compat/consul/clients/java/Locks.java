import com.orbitz.consul.Consul;
import com.orbitz.consul.KeyValueClient;
import com.orbitz.consul.SessionClient;
import com.orbitz.consul.model.session.ImmutableSession;
import com.orbitz.consul.model.session.SessionInfo;
import com.orbitz.consul.option.ImmutablePutOptions;
import java.util.Optional;

/** Checks locks through consul-client: java Locks HOST:PORT. */
public final class Locks {
  private static final String KEY = "locks/a";

  private Locks() {}

  public static void main(String[] arguments) {
    Consul client = Consul.builder().withUrl("http://" + arguments[0]).build();
    try {
      checkLock(client.keyValueClient(), client.sessionClient());
    } finally {
      client.destroy();
    }
  }

  private static void checkLock(KeyValueClient kv, SessionClient sessions) {
    var settings = ImmutableSession.builder().ttl("60s").lockDelay("1s");
    String first = sessions.createSession(settings.build()).getId();
    String second = sessions.createSession(settings.behavior("delete").build()).getId();
    var ttl = sessions.getSessionInfo(first).flatMap(SessionInfo::getTtl);
    check("session has its TTL", ttl, Optional.of("60s"));
    var renewed = sessions.renewSession(first).map(SessionInfo::getId);
    check("session is renewed", renewed, Optional.of(first));

    check("free key is acquired", kv.acquireLock(KEY, "one", first), true);
    check("held key is refused", kv.acquireLock(KEY, "two", second), false);
    check("key shows its holder", kv.getSession(KEY), Optional.of(first));
    check("key is released", kv.releaseLock(KEY, first), true);
    check("released key has no holder", kv.getSession(KEY), Optional.empty());

    long index = kv.getValue(KEY).orElseThrow().getModifyIndex();
    var cas = ImmutablePutOptions.builder().cas(index).build();
    check("cas accepts ModifyIndex", kv.putValue(KEY, "free", 0, cas), true);

    check("next session acquires", kv.acquireLock(KEY, "two", second), true);
    sessions.destroySession(second);
    check("destruction deletes the key", kv.getValue(KEY), Optional.empty());
    check("ended session is not found", sessions.getSessionInfo(second), Optional.empty());
  }

  private static <T> void check(String name, T got, T want) {
    String failure = "FAILED " + name + ": got " + got + ", want " + want;
    System.out.println(got.equals(want) ? "ok " + name : failure);
  }
}
