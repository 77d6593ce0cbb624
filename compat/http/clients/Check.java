import java.util.List;
import java.util.Map;
import org.openapitools.client.ApiClient;
import org.openapitools.client.ApiException;
import org.openapitools.client.api.DefaultApi;
import org.openapitools.client.api.LocksAndJobsApi;
import org.openapitools.client.model.*;

/** Uses the client of OpenAPI Generator's "java". */
public final class Check {
  private static final long TTL = 60_000;
  private static final ApiClient CLIENT = new ApiClient().setBasePath(System.getenv("API"));
  private static final LocksAndJobsApi API = new LocksAndJobsApi(CLIENT);

  private static String open() throws ApiException {
    return API.open(new Open()).getHandle();
  }

  private static void lock(Acquire request, String kind) throws ApiException {
    Handle handle = new Handle().handle(open());
    long token = API.acquire(request.handle(handle.getHandle()).name("java").ttlMs(TTL)).getToken();
    assert token > 1L << 32 && API.renew(handle).getToken() == token;
    Batch batch = new Batch().addCallsItem(new BatchCall().route("renew").body(handle));
    assert API.batch(batch).getResults().get(0).getStatus() == 200;
    Holder holder = new DefaultApi(CLIENT).getLock("java", null).getHolders().get(0);
    assert holder.getMode().getKind().getValue().equals(kind);
    assert API.release(new Release().handle(handle.getHandle())).getWasHeld();
  }

  private static BeginJob begin() throws ApiException {
    return new BeginJob().handle(open()).name("java/job").ttlMs(TTL);
  }

  private static void job() throws Exception {
    Object input = Map.of("cents", 1999);
    BeginJob first = begin().input(input);
    JobState job = API.onceBegin(first);
    assert job.getRun() && !job.getHasResult();
    EndJob end = new EndJob().handle(first.getHandle()).name(first.getName()).token(job.getToken());
    API.onceEnd(end.outcome(Outcome.COMPLETED).result("receipt"));
    for (BeginJob request : List.of(begin().input(input), begin())) {
      JobState replay = API.onceBegin(request);
      assert !replay.getRun() && replay.getHasResult() && replay.getResult().equals("receipt");
    }
    try {
      throw new AssertionError(API.onceBegin(begin().input("other")));
    } catch (ApiException e) {
      assert Rejection.fromJson(e.getResponseBody()).getError().getCode().equals("LK-OTHER-INPUT");
    }
  }

  public static void main(String[] arguments) throws Exception {
    lock(new Acquire(), "exclusive");
    lock(new Acquire().mode(Mode.SHARED), "shared");
    lock(new Acquire().permits(new Permits().take(1L).of(2L)), "permits");
    job();
    assert new DefaultApi(CLIENT).getCluster().getMembers().size() == 1;
    assert Released.fromJson("{\"was_held\": true, \"added_later\": 1}").getWasHeld();
    System.out.println("done");
  }
}
