<!-- The libraries of Failover.java. Lettuce 6 is pinned, because it subscribes to other Sentinel events than Lettuce 7. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>starling</groupId>
  <artifactId>failover</artifactId>
  <version>0</version>
  <dependencies>
    <dependency><groupId>io.lettuce</groupId><artifactId>lettuce-core</artifactId><version>6.6.0.RELEASE</version></dependency>
    <dependency><groupId>redis.clients</groupId><artifactId>jedis</artifactId><version>7.5.0</version></dependency>
  </dependencies>
</project>
