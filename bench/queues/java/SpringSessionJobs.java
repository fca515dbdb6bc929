import java.time.Duration;
import java.util.List;
import java.util.concurrent.Executors;
import org.springframework.data.redis.connection.RedisStandaloneConfiguration;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.data.redis.core.RedisTemplate;
import org.springframework.data.redis.listener.ChannelTopic;
import org.springframework.data.redis.listener.PatternTopic;
import org.springframework.data.redis.listener.RedisMessageListenerContainer;
import org.springframework.data.redis.serializer.RedisSerializer;
import org.springframework.session.FindByIndexNameSessionRepository;
import org.springframework.session.Session;
import org.springframework.session.SessionRepository;
import org.springframework.session.data.redis.RedisIndexedSessionRepository;
import org.springframework.session.data.redis.RedisSessionRepository;
import org.springframework.session.data.redis.config.ConfigureNotifyKeyspaceEventsAction;
import org.springframework.session.events.SessionExpiredEvent;

/**
 * Test jobs for Spring Session. A job is the life of one session, from its creation to the logout. A delayed job is a session that is left
 * to expire, and is done when its SessionExpiredEvent arrives.
 */
public class SpringSessionJobs {
    public static void main(String[] args) throws InterruptedException {
        var server = (RedisStandaloneConfiguration) LettuceConnectionFactory.createRedisConfiguration(Tally.URL);
        var connections = new LettuceConnectionFactory(server);
        connections.start();
        var redis = new RedisTemplate<String, Object>();
        redis.setConnectionFactory(connections);
        redis.setKeySerializer(RedisSerializer.string());
        redis.setHashKeySerializer(RedisSerializer.string());
        redis.afterPropertiesSet();

        var plain = new RedisSessionRepository(redis);
        plain.setRedisKeyNamespace(Tally.QUEUE + ":plain");

        // These are the steps of @EnableRedisIndexedHttpSession, which would also need the servlet libraries.
        new ConfigureNotifyKeyspaceEventsAction().configure(connections.getConnection());
        var indexed = new RedisIndexedSessionRepository(redis);
        indexed.setRedisKeyNamespace(Tally.QUEUE);
        indexed.setDatabase(server.getDatabase());
        indexed.setApplicationEventPublisher(event -> {
            if (event instanceof SessionExpiredEvent expired) {
                Session session = expired.getSession();
                Tally.finish(session.getAttribute("job"), session.getAttribute("payload"));
            }
        });
        indexed.afterPropertiesSet();
        var listener = new RedisMessageListenerContainer();
        listener.setConnectionFactory(connections);
        listener.setTaskExecutor(Executors.newFixedThreadPool(32)); // the default starts a thread for every event
        listener.addMessageListener(indexed, List.of(new ChannelTopic(indexed.getSessionDeletedChannel()),
            new ChannelTopic(indexed.getSessionExpiredChannel()), new PatternTopic(indexed.getSessionCreatedChannelPrefix() + "*")));
        listener.afterPropertiesSet();
        listener.start();

        Tally.run(job -> {
            if (Tally.getDelay(job) > 0 || job % 2 == 0) runJob(indexed, job);
            else runJob(plain, job);
        });
    }

    static <S extends Session> void runJob(SessionRepository<S> sessions, int job) {
        S session = sessions.createSession();
        session.setAttribute("job", job);
        session.setAttribute("payload", Tally.makePayload(job));
        long delay = Tally.getDelay(job);
        if (delay > 0) session.setMaxInactiveInterval(Duration.ofSeconds(delay));
        sessions.save(session);
        if (delay == 0) Tally.attempt(job, () -> logInAndOut(sessions, session.getId(), job));
    }

    static <S extends Session> void logInAndOut(SessionRepository<S> sessions, String oldId, int job) {
        S session = sessions.findById(oldId);
        Tally.check(session != null, job, "the new session is missing");
        String user = "user" + job, id = session.changeSessionId(); // Spring Security changes the ID at every login
        session.setAttribute(FindByIndexNameSessionRepository.PRINCIPAL_NAME_INDEX_NAME, user);
        sessions.save(session);
        Tally.check(sessions.findById(oldId) == null, job, "the old ID is still valid");

        session = sessions instanceof FindByIndexNameSessionRepository<S> index
            ? index.findByPrincipalName(user).get(id) : sessions.findById(id);
        Tally.check(session != null, job, "the session is missing after the login");
        Tally.check(user.equals(session.getAttribute(FindByIndexNameSessionRepository.PRINCIPAL_NAME_INDEX_NAME)), job, "the user is lost");

        sessions.deleteById(id);
        Tally.check(sessions.findById(id) == null, job, "the session is still valid after the logout");
        Tally.finish(job, session.getAttribute("payload"));
    }
}
