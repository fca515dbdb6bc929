import java.io.FileOutputStream;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.Base64;
import java.util.Map;
import java.util.Random;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.IntConsumer;
import java.util.stream.IntStream;

/** Shared code of the Java jobs, like tally.py: the settings of a run, the log of finished jobs, and the final count. */
final class Tally {
    static final String URL = readSetting("REDIS_URL", "redis://127.0.0.1:8751/8");
    static final String QUEUE = readSetting("QUEUE", "first");
    static final String NOTES = readSetting("NOTES", "/dev/null"); // file to which the number of each finished job is appended
    static final int JOBS = Integer.parseInt(readSetting("JOBS", "10"));
    static final int DELAYED_JOBS = Integer.parseInt(readSetting("DELAYED_JOBS", "1")); // the jobs from 1 to this number are delayed
    static final int DELAY = Integer.parseInt(readSetting("DELAY", "1")); // seconds from the start of enqueuing until they are all due
    static final int PAYLOAD = Integer.parseInt(readSetting("PAYLOAD", "0"));
    static final int PATIENCE = Integer.parseInt(readSetting("PATIENCE", "100")); // seconds without progress until jobs count as lost
    static final int THREADS = 4 * Integer.parseInt(readSetting("WORKERS", "1"));

    private static final Map<Integer, Integer> times = new ConcurrentHashMap<>();
    private static volatile long due; // when the delayed jobs are due, in Unix milliseconds

    private static String readSetting(String name, String fallback) {
        return System.getenv().getOrDefault(name, fallback);
    }

    /** Returns a job's delay in whole seconds, or 0 if the job is not delayed. */
    static long getDelay(int job) {
        return job >= 1 && job <= DELAYED_JOBS ? Math.max(1, (due - System.currentTimeMillis() + 999) / 1000) : 0;
    }

    /** Returns random text that depends only on the job's number, so that a worker can verify it. */
    static String makePayload(int job) {
        var bytes = new byte[PAYLOAD];
        new Random(job).nextBytes(bytes);
        return Base64.getEncoder().encodeToString(bytes).substring(0, PAYLOAD);
    }

    static void check(boolean ok, int job, String problem) {
        if (!ok) throw new IllegalStateException("job " + job + ": " + problem);
    }

    /** Records a job as done. A job whose payload is damaged is not recorded, so it counts as lost. */
    static void finish(int job, Object payload) {
        check(makePayload(job).equals(payload), job, "the payload is damaged");
        try (var notes = new FileOutputStream(NOTES, true)) {
            notes.write((job + "\n").getBytes());
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
        times.merge(job, 1, Integer::sum);
    }

    /** Runs a job, and prints its error if it fails. */
    static void attempt(int job, Runnable work) {
        try {
            work.run();
        } catch (RuntimeException error) {
            report("job " + job + " failed", error);
        }
    }

    /** Prints the innermost cause of an error, which holds the server's reply if there was one. */
    static void report(String what, Throwable error) {
        while (error.getCause() != null) error = error.getCause();
        System.err.printf("error: %s: %.500s%n", what, error);
    }

    private static void exitWithError(String message) {
        System.err.println("error: " + message);
        System.exit(1);
    }

    /** Returns once all jobs are done, or none has finished for the given number of seconds. */
    private static void awaitJobs(Set<Integer> jobs, int patience) throws InterruptedException {
        for (int idle = 0; idle < patience * 5 && !times.keySet().containsAll(jobs); ) {
            int done = times.size();
            Thread.sleep(200);
            idle = times.size() > done ? 0 : idle + 1;
        }
    }

    /** Enqueues the jobs with put, waits for them, prints the count, and exits. */
    static void run(IntConsumer put) throws InterruptedException {
        Set<Integer> stored = ConcurrentHashMap.newKeySet();
        var late = new AtomicInteger(); // counts the delayed jobs that were enqueued after they were due
        IntConsumer store = job -> {
            try {
                put.accept(job);
                stored.add(job);
                if (getDelay(job) > 0 && System.currentTimeMillis() > due) late.incrementAndGet();
            } catch (RuntimeException error) { // skip a job that could not be enqueued, as a web server would
                report("job " + job + " was refused", error);
            }
        };
        store.accept(0); // on its own, so that the workers are idle when the other jobs arrive
        awaitJobs(stored, Math.min(PATIENCE, 30));
        if (times.isEmpty()) exitWithError("the worker has not done the first job");
        due = System.currentTimeMillis() + DELAY * 1000L;
        var producers = Executors.newFixedThreadPool(THREADS);
        IntStream.range(1, JOBS).forEach(job -> producers.execute(() -> store.accept(job)));
        producers.shutdown();
        producers.awaitTermination(1, TimeUnit.DAYS);
        Thread.sleep(Math.max(0, due - System.currentTimeMillis()));
        awaitJobs(stored, PATIENCE);
        Thread.sleep(2000); // wait for duplicate runs of jobs
        long once = times.values().stream().filter(n -> n == 1).count();
        stored.removeAll(times.keySet());
        if (!stored.isEmpty()) System.err.println("error: lost jobs include " + stored.stream().sorted().limit(20).toList());
        int lost = stored.size();
        System.out.printf("%d jobs: %d once, %d more than once, %d never%n", times.size() + lost, once, times.size() - once, lost);
        if (late.get() > 0 && DELAYED_JOBS > 1) exitWithError(late + " delayed jobs were enqueued after they were due: raise --delay");
        System.exit(0);
    }
}
