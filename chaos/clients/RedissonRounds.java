import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.stream.IntStream;
import org.redisson.Redisson;
import org.redisson.api.RLocalCachedMap;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.api.options.LocalCachedMapOptions;
import org.redisson.config.Config;

/** Runs rounds of work with two Redisson clients. The arguments are a name, the mode and the addresses. See script.runRound. */
public class RedissonRounds {
    private interface Workload {
        void runRound(int round) throws Exception;
    }

    public static void main(String[] args) {
        Workload workload = null;
        for (Scanner in = new Scanner(System.in); in.hasNextInt(); ) {
            int round = in.nextInt();
            try {
                if (workload == null) { // the first attempt can time out while the JVM loads classes
                    List<RedissonClient> clients = List.of(connect(args), connect(args));
                    workload = args[0].equals("redisson-maps") ? new CachedMaps(clients) : new Locks(clients);
                }
                workload.runRound(round);
                System.out.println(round);
            } catch (AssertionError | Exception e) {
                System.out.println((e instanceof AssertionError ? "wrong: " : "") + e.toString().replace('\n', ' '));
            }
        }
        System.exit(0);
    }

    private static RedissonClient connect(String[] args) {
        String[] urls = Arrays.stream(args).skip(2).map(address -> "redis://" + address).toArray(String[]::new);
        Config config = new Config().setNettyThreads(2).setThreads(2);
        if (args[1].equals("cluster")) {
            config.useClusterServers().setTimeout(20000).setMasterConnectionMinimumIdleSize(1).setSlaveConnectionMinimumIdleSize(1)
                .addNodeAddress(urls);
        } else {
            config.useSingleServer().setTimeout(20000).setConnectionMinimumIdleSize(1).setAddress(urls[0]);
        }
        return Redisson.create(config);
    }

    /** One client writes the round's number to each map, and the other must find it in its cache. */
    private static class CachedMaps implements Workload {
        private static final int COUNT = 30; // enough for every node to serve several
        private final List<RLocalCachedMap<String, Integer>> written, read;
        private final int[] acknowledged = new int[COUNT];

        CachedMaps(List<RedissonClient> clients) {
            written = openMaps(clients.get(0));
            read = openMaps(clients.get(1));
        }

        private static List<RLocalCachedMap<String, Integer>> openMaps(RedissonClient client) {
            return IntStream.range(0, COUNT).mapToObj(i -> client.getLocalCachedMap(LocalCachedMapOptions.<String, Integer>name("map" + i)
                .reconnectionStrategy(LocalCachedMapOptions.ReconnectionStrategy.CLEAR))).toList();
        }

        public void runRound(int round) throws Exception {
            for (int i = 0; i < COUNT; i++) {
                if (acknowledged[i] != round) { // a second write would hide a lost invalidation
                    written.get(i).put("round", round);
                    acknowledged[i] = round;
                }
            }
            Thread.sleep(100); // invalidations are asynchronous
            int[] stale = IntStream.range(0, COUNT).filter(i -> !Integer.valueOf(round).equals(read.get(i).get("round"))).toArray();
            if (stale.length > 0) {
                throw new TimeoutException("these maps are still stale: " + Arrays.toString(stale));
            }
        }
    }

    /** The threads of two clients lose no update of counters that only the locks protect. */
    private record Locks(List<RedissonClient> clients) implements Workload {
        private static final List<String> NAMES = List.of("lock{a}", "lock{b}", "lock{c}"); // each node but the spare serves one or more

        public void runRound(int round) throws Exception {
            int[] counts = new int[NAMES.size()];
            List<Callable<Void>> increments = new ArrayList<>();
            for (RedissonClient client : clients) {
                IntStream.range(0, counts.length).forEach(i -> increments.add(() -> increment(client.getLock(NAMES.get(i)), counts, i)));
            }
            var threads = Executors.newCachedThreadPool();
            var results = threads.invokeAll(increments);
            threads.shutdown();
            List<String> errors = new ArrayList<>(); // one thread's error must not hide another's
            for (var result : results) {
                try {
                    result.get();
                } catch (ExecutionException e) {
                    errors.add(e.getCause().toString());
                }
            }
            if (!errors.isEmpty()) {
                throw new Exception(String.join("; ", errors));
            }
            if (Arrays.stream(counts).anyMatch(count -> count != clients.size())) {
                throw new AssertionError("the counters are " + Arrays.toString(counts));
            }
        }

        private static Void increment(RLock lock, int[] counts, int i) throws Exception {
            if (!lock.tryLock(5, 10, TimeUnit.SECONDS)) {
                // The lock may well be free: tryLock also returns false if it cannot subscribe to the lock's channel. That is its only
                // symptom if the client has shut down the slot's connections, because the lock's scripts then go to another node.
                // A plain command such as PTTL does not, and throws "RedisClient is shutdown".
                throw new TimeoutException("cannot acquire " + lock.getName() + ", whose PTTL is " + lock.remainTimeToLive());
            }
            int before = counts[i];
            Thread.sleep(50);
            counts[i] = before + 1;
            lock.unlock(); // throws if the lease has expired
            return null;
        }
    }
}
