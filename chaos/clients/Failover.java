import io.lettuce.core.ClientOptions;
import io.lettuce.core.ReadFrom;
import io.lettuce.core.RedisClient;
import io.lettuce.core.RedisURI;
import io.lettuce.core.codec.StringCodec;
import io.lettuce.core.masterreplica.MasterReplica;
import java.io.FileInputStream;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.time.Duration;
import java.util.Arrays;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Scanner;
import java.util.function.ToLongFunction;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;
import redis.clients.jedis.DefaultJedisClientConfig;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.RedisSentinelClient;

/** The Java Sentinel clients. The property "library" selects one. See startScriptClient for the arguments and protocol. */
public class Failover {
    private static final Duration TIMEOUT = Duration.ofSeconds(2);

    private record Client(ToLongFunction<String> increment, ToLongFunction<String> countKeys) {}

    public static void main(String[] args) throws Exception {
        String token = args[1];
        TrustManagerFactory trust = token.isEmpty() ? null : loadCA(args[2]);
        List<Integer> ports = Arrays.stream(args).skip(3).map(Integer::valueOf).toList();
        boolean isJedis = System.getProperty("library").equals("jedis");
        Client client = null;
        for (Scanner in = new Scanner(System.in); in.hasNext(); ) {
            String verb = in.next(), argument = in.next();
            try {
                if (client == null) { // the first attempt can time out while the JVM loads classes
                    client = isJedis ? connectJedis(ports, token, trust) : connectLettuce(ports, token, trust);
                }
                System.out.println((verb.equals("incr") ? client.increment : client.countKeys).applyAsLong(argument));
            } catch (RuntimeException e) {
                System.out.println(e.toString().replace('\n', ' '));
            }
        }
        System.exit(0);
    }

    private static TrustManagerFactory loadCA(String file) throws Exception {
        KeyStore store = KeyStore.getInstance("JKS");
        store.load(null);
        try (var in = new FileInputStream(file)) {
            store.setCertificateEntry("ca", CertificateFactory.getInstance("X.509").generateCertificate(in));
        }
        var trust = TrustManagerFactory.getInstance("PKIX");
        trust.init(store);
        return trust;
    }

    private static Client connectJedis(List<Integer> ports, String token, TrustManagerFactory trust) throws Exception {
        var config = DefaultJedisClientConfig.builder();
        if (trust != null) {
            var tls = SSLContext.getInstance("TLS");
            tls.init(null, trust.getTrustManagers(), null);
            config.password(token).ssl(true).sslSocketFactory(tls.getSocketFactory());
        }
        var sentinels = new LinkedHashSet<>(ports.stream().map(port -> new HostAndPort("127.0.0.1", port)).toList());
        var jedis = RedisSentinelClient.builder().masterName("mymaster").sentinels(sentinels)
            .clientConfig(config.build()).sentinelClientConfig(config.build()).build();
        return new Client(jedis::incr, pattern -> jedis.keys(pattern).size());
    }

    private static Client connectLettuce(List<Integer> ports, String token, TrustManagerFactory trust) {
        var client = RedisClient.create();
        var uri = RedisURI.builder().withSentinelMasterId("mymaster").withTimeout(TIMEOUT);
        for (int port : ports) {
            var sentinel = RedisURI.Builder.redis("127.0.0.1", port).withTimeout(TIMEOUT);
            uri.withSentinel((trust == null ? sentinel : sentinel.withPassword(token.toCharArray())).build());
        }
        if (trust != null) {
            uri.withPassword(token.toCharArray()).withSsl(true);
            client.setOptions(ClientOptions.builder().sslOptions(io.lettuce.core.SslOptions.builder().trustManager(trust).build()).build());
        }
        var connection = MasterReplica.connect(client, StringCodec.UTF8, uri.build());
        connection.setReadFrom(ReadFrom.REPLICA_PREFERRED);
        return new Client(connection.sync()::incr, pattern -> connection.sync().keys(pattern).size());
    }
}
