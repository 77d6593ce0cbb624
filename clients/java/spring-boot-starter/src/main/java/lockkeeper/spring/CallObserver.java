package lockkeeper.spring;

/** Receives the outcome of each call of an annotated method. */
interface CallObserver {
    void record(GuardedMethod method, String outcome, long nanos);
}
