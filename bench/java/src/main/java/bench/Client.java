package bench;

/** A connected client. */
interface Client {
    /** What one worker repeats. */
    interface Operation {
        void run() throws Exception;
    }

    Operation prepare(Request request, int worker) throws Exception;

    default void fill(Request request) throws Exception {
        throw new UnsupportedOperationException(request.feature());
    }
}
