<!-- Each profile has the libraries of the Java file with that name. They need different versions of Netty. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>starling</groupId>
  <artifactId>clients</artifactId>
  <version>0</version>
  <profiles>
    <profile>
      <id>Failover</id>
      <dependencies>
        <!-- Lettuce 6 subscribes to other Sentinel events than Lettuce 7. -->
        <dependency><groupId>io.lettuce</groupId><artifactId>lettuce-core</artifactId><version>6.9.0.RELEASE</version></dependency>
        <dependency><groupId>redis.clients</groupId><artifactId>jedis</artifactId><version>8.0.2</version></dependency>
      </dependencies>
    </profile>
    <profile>
      <id>RedissonRounds</id>
      <dependencies>
        <dependency><groupId>org.redisson</groupId><artifactId>redisson</artifactId><version>4.9.0</version></dependency>
      </dependencies>
    </profile>
  </profiles>
</project>
