package lockkeeper;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import org.junit.jupiter.api.Test;

class ClockTest {
    private static final long MS = 1_000_000;
    private static final long HOUR_MS = 3_600_000;

    private long monotonicMs = -5_000;
    private long wallMs = 1_700_000_000_000L;
    private long uptimeMs = 123_457;

    @Test
    void suspendsAreCountedWithAndWithoutTheUptime() {
        for (boolean hasUptime : new boolean[] {true, false}) {
            BootClock clock = clock(hasUptime);
            advance(1_000);
            wallMs += HOUR_MS;
            uptimeMs += HOUR_MS;
            long excess = clock.now() / MS - 1_000 - HOUR_MS;
            assertTrue(excess >= 0 && excess <= 20, "excess " + excess);
        }
    }

    @Test
    void wallClockStepsAreNotSuspendsIfTheUptimeIsKnown() {
        BootClock clock = clock(true);
        wallMs += HOUR_MS;
        assertTrue(clock.now() <= 20 * MS);
        assertEquals(HOUR_MS * MS, clock.jumpedNanos());
    }

    @Test
    void aBackwardStepDoesNotHideASuspend() {
        BootClock clock = clock(true);
        wallMs += 60_000 - HOUR_MS;
        uptimeMs += 60_000;
        assertTrue(clock.now() >= 60_000 * MS);
    }

    @Test
    void aCoarseWallClockDoesNotSpeedUpTheClock() {
        BootClock clock = clock(false);
        for (int step = 1; step <= 16_000; step++) {
            monotonicMs++;
            wallMs += step % 16 == 0 ? 16 : 0;
            assertEquals(step * MS, clock.now());
        }
    }

    @Test
    void theDeadlineCountsFromTheSendTimeAndKeepsAMargin() {
        Deadline deadline = new Deadline(9_000 * MS, 0, 0);
        deadline.confirm(1_000 * MS);
        deadline.confirm(500 * MS);
        assertEquals(LeaseState.HELD, deadline.stateAt(7_000 * MS - 1));
        assertEquals(LeaseState.SUSPENDED, deadline.stateAt(7_000 * MS));
        assertEquals(LeaseState.SUSPENDED, deadline.stateAt(9_810 * MS - 1));
        assertEquals(LeaseState.LOST, deadline.stateAt(9_810 * MS));
    }

    @Test
    void onlyAHeartbeatSentAfterAPauseEndsTheSuspension() {
        Deadline deadline = new Deadline(9_000 * MS, 0, 0);
        assertTrue(deadline.compareClocks(100, 1_000 * MS));
        deadline.confirm(99);
        assertEquals(LeaseState.SUSPENDED, deadline.stateAt(101));
        deadline.confirm(100);
        assertEquals(LeaseState.HELD, deadline.stateAt(101));
    }

    private void advance(long ms) {
        monotonicMs += ms;
        wallMs += ms;
        uptimeMs += ms;
    }

    private BootClock clock(boolean hasUptime) {
        return new BootClock(new TimeSource() {
            @Override
            public long monotonicNanos() {
                return monotonicMs * MS;
            }

            @Override
            public long wallMillis() {
                return wallMs;
            }

            @Override
            public long uptimeNanos() {
                return hasUptime ? uptimeMs / 10 * 10 * MS : -1;
            }
        });
    }
}
