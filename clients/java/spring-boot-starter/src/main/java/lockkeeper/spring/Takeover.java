package lockkeeper.spring;

/** What the Spring Batch jobs of a {@link RunOnce} method do when their run is repeated. */
public enum Takeover {
    /** No job restarts. A method with {@code takeOver} and {@code jobs} fails at startup. */
    UNDECLARED,
    /**
     * The same parameters restart the same job instance from its checkpoint, and other parameters
     * fail the run. Use it only if the readers' input does not change while the job runs.
     */
    RESUME,
    /** Each job starts from its beginning. For idempotent jobs and readers of unprocessed items. */
    START_OVER
}
