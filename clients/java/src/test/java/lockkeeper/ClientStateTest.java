package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.time.Duration;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;

@Timeout(90)
class ClientStateTest {
    @Test
    void aLazyClientReportsEachStateOfItsSessions() throws Exception {
        try (TestServer server = new TestServer()) {
            server.kill();
            Lockkeeper client =
                Lockkeeper.builder().url(server.url()).ttl(ServerFixture.SHORT_TTL).connectLazy();
            BlockingQueue<ClientState> states = new LinkedBlockingQueue<>();
            client.onStateChange(states::add);
            assertThrows(UnavailableException.class, () -> client.ping(Duration.ofMillis(100)));
            assertEquals(ClientState.IDLE, states.take());

            server.restart();
            client.lock("a").acquire().release();
            client.ping(TestServer.PATIENT);
            assertEquals(ClientState.CONNECTED, states.take());
            server.kill();
            assertEquals(ClientState.SUSPENDED, states.take());
            TestServer.await(() -> states.take() == ClientState.LOST);
            assertEquals(ClientState.LOST, client.state());

            server.restart();
            client.lock("b").acquire().release();
            assertEquals(ClientState.CONNECTED, states.take());
            client.close();
            TestServer.await(() -> states.take() == ClientState.CLOSED);
        }
    }
}
