import java.io.Serializable;
import java.net.URI;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicIntegerArray;
import org.redisson.Redisson;
import org.redisson.api.RBlockingQueue;
import org.redisson.api.RMap;
import org.redisson.api.RMapCache;
import org.redisson.api.RedissonClient;
import org.redisson.api.WorkerOptions;
import org.redisson.config.Config;

/** Test jobs for Redisson. Even jobs use its scheduled executor service, and odd jobs its blocking and delayed queues. */
public class RedissonJobs {
    static final int ACCOUNTS = 8;
    static final AtomicIntegerArray lastWritten = new AtomicIntegerArray(ACCOUNTS);
    static RedissonClient redisson;

    /** A job increments a balance under a lock, and passes its payload through a cache. */
    public static class Job implements Runnable, Serializable {
        int number;
        String payload;

        @Override
        public void run() {
            Tally.attempt(number, () -> {
                incrementBalance(number % ACCOUNTS);
                RMapCache<Integer, String> cache = redisson.getMapCache(Tally.QUEUE + ":cache");
                cache.fastPut(number, payload, 1, TimeUnit.MINUTES);
                Tally.finish(number, cache.get(number));
                cache.fastRemove(number);
            });
        }

        /** Fails if a write was lost, or if two workers held the lock together. */
        void incrementBalance(int account) {
            RMap<Integer, Integer> balances = redisson.getMap(Tally.QUEUE + ":balances");
            var lock = redisson.getLock(Tally.QUEUE + ":lock:" + account);
            lock.lock();
            try {
                int balance = balances.getOrDefault(account, 0);
                balances.fastPut(account, balance + 1);
                // The balance may be higher than expected, because a write that returned an error may have been applied.
                Tally.check(lastWritten.getAndSet(account, balance + 1) <= balance, number, "an increment was lost");
            } finally {
                lock.unlock();
            }
        }
    }

    @SuppressWarnings("deprecation") // applications still use RDelayedQueue, because its successor is not open source
    public static void main(String[] args) throws InterruptedException {
        var url = URI.create(Tally.URL);
        var config = new Config();
        int database = url.getPath().length() > 1 ? Integer.parseInt(url.getPath().substring(1)) : 0;
        config.useSingleServer().setAddress(url.getScheme() + "://" + url.getAuthority()).setDatabase(database)
            .setTimeout(20_000); // as docs/redis.md advises: the default of 3 seconds gives up before a node does
        redisson = Redisson.create(config);

        var executor = redisson.getExecutorService(Tally.QUEUE + ":executor");
        executor.registerWorkers(WorkerOptions.defaults().workers(Tally.THREADS));
        RBlockingQueue<Job> queue = redisson.getBlockingQueue(Tally.QUEUE + ":queue");
        var delayed = redisson.getDelayedQueue(queue);
        for (int i = 0; i < Tally.THREADS; i++) new Thread(() -> takeJobs(queue)).start();

        Tally.run(number -> {
            var job = new Job();
            job.number = number;
            job.payload = Tally.makePayload(number);
            long delay = Tally.getDelay(number);
            if (number % 2 == 0 && delay > 0) executor.schedule(job, delay, TimeUnit.SECONDS);
            else if (number % 2 == 0) executor.submit(job);
            else if (delay > 0) delayed.offer(job, delay, TimeUnit.SECONDS);
            else queue.add(job);
        });
    }

    static void takeJobs(RBlockingQueue<Job> queue) {
        while (true) {
            try {
                queue.take().run();
            } catch (InterruptedException | RuntimeException error) {
                Tally.report("a worker could not take a job", error);
            }
        }
    }
}
