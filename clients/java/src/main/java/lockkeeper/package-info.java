/**
 * The Lockkeeper client: distributed locks, semaphores, leader election and run-once jobs. Start
 * with {@link lockkeeper.Lockkeeper}. The library logs to the {@link java.lang.System.Logger} named
 * {@code lockkeeper}.
 */
package lockkeeper;
