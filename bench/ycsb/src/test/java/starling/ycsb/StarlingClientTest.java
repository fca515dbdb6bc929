package starling.ycsb;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.Set;
import java.util.Vector;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import site.ycsb.ByteIterator;
import site.ycsb.DBException;
import site.ycsb.Status;
import site.ycsb.StringByteIterator;
import site.ycsb.measurements.Measurements;

/** Tests the binding and ycsb.sh against a cluster of real nodes. */
@Timeout(value = 300, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class StarlingClientTest {
  private static final String TABLE = "usertable";

  @TempDir static Path dir;
  private static DevCluster cluster;

  @BeforeAll
  static void startCluster() throws Exception {
    Measurements.setProperties(new Properties());
    cluster = new DevCluster(dir.resolve("cluster"));
    cluster.awaitNodes();
  }

  @AfterAll
  static void stopCluster() throws InterruptedException {
    if (cluster != null) {
      cluster.stopNodes();
    }
  }

  /** The long timeout keeps a busy machine from failing the tests. */
  private static String addDefaults(String assignments) {
    return "starling.endpoints=%s starling.timeout=60000 %s"
        .formatted(String.join(",", cluster.endpoints), assignments);
  }

  private static StarlingClient openClient(String assignments) throws DBException {
    StarlingClient client = new StarlingClient();
    client.setProperties(SettingsTest.parseAssignments(addDefaults(assignments)));
    client.init();
    return client;
  }

  private static Connection openConnection(String assignments) throws Exception {
    Properties properties = SettingsTest.parseAssignments(addDefaults(assignments));
    return new Connection(Settings.parseProperties(properties), 0);
  }

  private static Map<String, ByteIterator> buildField(String name, Object value) {
    return Map.of(name, new StringByteIterator(value.toString()));
  }

  private static Map<String, String> readRecord(StarlingClient client, String table, String key) {
    Map<String, ByteIterator> result = new HashMap<>();
    assertEquals(Status.OK, client.read(table, key, null, result));
    return StringByteIterator.getStringMap(result);
  }

  private static void assertContains(String text, String want) {
    assertTrue(text.contains(want), () -> "want \"" + want + "\" in:\n" + text);
  }

  private static void assertRejected(String assignments, String want) {
    assertContains(
        assertThrows(DBException.class, () -> openClient(assignments)).getMessage(), want);
  }

  /** Runs ycsb.sh on one record, checks its exit code, and returns its output. */
  private static String runScript(int wantExitCode, String phase, String assignments)
      throws Exception {
    List<String> command = new ArrayList<>(List.of("./ycsb.sh", phase, "-P", "workloads/a"));
    String all = addDefaults("recordcount=1 operationcount=40 dataintegrity=true " + assignments);
    for (String assignment : all.split(" ")) {
      command.addAll(List.of("-p", assignment));
    }
    Process script = new ProcessBuilder(command).redirectErrorStream(true).start();
    String output = new String(script.getInputStream().readAllBytes(), UTF_8);
    assertEquals(wantExitCode, script.waitFor(), output);
    return output;
  }

  @Test
  void recordIsInsertedUpdatedAndDeleted() throws Exception {
    StarlingClient client = openClient("");
    String key = "a/../b c+%2F?é";
    assertEquals(Status.NOT_FOUND, client.update(TABLE, key, buildField("a", 0)));
    assertEquals(Status.OK, client.insert(TABLE, key, buildField("a", 1)));
    assertEquals(Status.OK, client.update(TABLE, key, buildField("b", 2)));
    assertEquals(Map.of("a", "1", "b", "2"), readRecord(client, TABLE, key));

    Map<String, ByteIterator> result = new HashMap<>();
    assertEquals(Status.OK, client.read(TABLE, key, Set.of("b"), result));
    assertEquals(Set.of("b"), result.keySet());
    assertEquals(Status.UNEXPECTED_STATE, client.read(TABLE, key, Set.of("c"), result));
    assertEquals(Status.BAD_REQUEST, client.read(TABLE, "..", null, result));
    assertEquals(Status.NOT_IMPLEMENTED, client.scan(TABLE, key, 1, null, new Vector<>()));

    assertEquals(Status.OK, client.delete(TABLE, key));
    assertEquals(Status.NOT_FOUND, client.read(TABLE, key, null, result));
  }

  @Test
  void readMergesSiblingsAndUpdateReplacesThem() throws Exception {
    try (Connection connection = openConnection("")) {
      for (String name : List.of("a", "b")) {
        Row row = Row.EMPTY.updateFields(Map.of(name, "1".getBytes(UTF_8)), 1);
        connection.writeKey(TABLE, "siblings", row.encode(), null);
      }
      assertEquals(2, connection.readKey(TABLE, "siblings").values().size());
      StarlingClient client = openClient("");
      assertEquals(Map.of("a", "1", "b", "1"), readRecord(client, TABLE, "siblings"));
      assertEquals(Status.OK, client.update(TABLE, "siblings", buildField("b", 2)));
      assertEquals(1, connection.readKey(TABLE, "siblings").values().size());
      assertEquals(Map.of("a", "1", "b", "2"), readRecord(client, TABLE, "siblings"));
    }
  }

  @ParameterizedTest
  @ValueSource(ints = {1, 100})
  void repeatedInsertsLeaveOneValue(int maxSiblings) throws Exception {
    String table = "reloaded" + maxSiblings;
    cluster.runAsAdmin("bucket set " + table + " --max-siblings=" + maxSiblings);
    StarlingClient client = openClient("");
    for (int i = 1; i <= 3; i++) {
      assertEquals(Status.OK, client.insert(table, "key", buildField("a", i)));
    }
    assertEquals(Map.of("a", "3"), readRecord(client, table, "key"));
    try (Connection connection = openConnection("")) {
      assertEquals(1, connection.readKey(table, "key").values().size());
    }
  }

  /** Each thread counts in its own field of one record, and must always read its latest count. */
  @ParameterizedTest
  @ValueSource(strings = {"--max-siblings=100", "--max-siblings=3", "--home"})
  void concurrentUpdatesAreNotLost(String bucketFlag) throws Exception {
    final int threads = 8;
    final int updates = 40;
    String table = "contended" + bucketFlag.replace("=", "");
    cluster.runAsAdmin("bucket set " + table + " " + bucketFlag);
    assertEquals(Status.OK, openClient("").insert(table, "key", buildField("untouched", 0)));

    Map<String, String> want = new HashMap<>(Map.of("untouched", "0"));
    List<Callable<Void>> writers = new ArrayList<>();
    for (int thread = 0; thread < threads; thread++) {
      String field = "field" + thread;
      want.put(field, String.valueOf(updates));
      StarlingClient client = openClient("");
      writers.add(
          () -> {
            try (Connection connection = openConnection("")) {
              for (int i = 1; i <= updates; i++) {
                assertEquals(Status.OK, client.update(table, "key", buildField(field, i)));
                assertEquals(String.valueOf(i), readRecord(client, table, "key").get(field));
                int siblings = connection.readKey(table, "key").values().size();
                assertTrue(siblings <= threads, siblings + " siblings");
              }
            }
            return null;
          });
    }
    ExecutorService pool = Executors.newFixedThreadPool(threads);
    try {
      for (Future<Void> writer : pool.invokeAll(writers)) {
        writer.get();
      }
    } finally {
      pool.shutdown();
    }
    assertEquals(want, readRecord(openClient(""), table, "key"));
  }

  @Test
  void bucketWithLastWriteWinsIsRejected() throws Exception {
    cluster.runAsAdmin("bucket set lossy --policy=lww");
    assertRejected("table=lossy", "policy lww");
  }

  @Test
  void stoppedNodeFailsOnlyRequestsThatNeedIt() throws Exception {
    final String live = "starling.endpoints=" + cluster.endpoints.get(0);
    runScript(0, "-load", "table=outage starling.w=3");
    assertEquals(Status.OK, openClient("").insert(TABLE, "outage", buildField("a", 1)));
    String deadFirst = "starling.endpoints=%3$s,%1$s".formatted(cluster.endpoints.toArray());
    cluster.controlNode("kill", "n3");
    try (Connection once = openConnection(deadFirst);
        Connection twice = openConnection(deadFirst + " starling.attempts=2")) {
      Failure failure = assertThrows(Failure.class, () -> once.readKey(TABLE, "outage"));
      assertEquals("NO_RESPONSE", failure.getStatus().getName());
      assertEquals(1, once.readKey(TABLE, "outage").values().size());
      assertEquals(1, twice.readKey(TABLE, "outage").values().size());
      assertContains(Measurements.getMeasurements().getSummary(), "RETRY");

      Status read = openClient(live + " starling.r=3").read(TABLE, "outage", null, new HashMap<>());
      assertEquals("QUORUM_UNREACHED", read.getName());
      assertContains(
          runScript(1, "-t", "table=outage starling.w=3"), "[UPDATE], Return=QUORUM_UNREACHED");
      runScript(0, "-t", "table=outage starling.w=2");
    } finally {
      cluster.controlNode("restart", "n3");
    }
  }

  @Test
  void corruptedRecordFailsTheRun() throws Exception {
    String reads = "table=corrupted insertorder=ordered readproportion=1 updateproportion=0";
    runScript(0, "-load", reads);
    assertContains(runScript(0, "-t", reads), "[VERIFY], Return=OK, 40");

    assertEquals(Status.OK, openClient("").update("corrupted", "user0", buildField("field3", "x")));
    assertContains(runScript(1, "-t", reads), "[VERIFY], Return=UNEXPECTED_STATE, 40");

    try (Connection connection = openConnection("")) {
      connection.writeKey("corrupted", "user0", "not a record".getBytes(UTF_8), null);
    }
    assertContains(runScript(1, "-t", reads), "[READ], Return=UNEXPECTED_STATE, 40");
  }

  @Test
  void runThatCannotStartFails() throws Exception {
    assertContains(runScript(1, "-t", "starling.w=most"), "invalid starling.w \"most\"");
    assertContains(runScript(1, "-t", "operationcount=0"), "YCSB reported no operation");
  }

  @Test
  void tokenAndCertificateAreChecked() throws Exception {
    String ca = " starling.ca=" + saveOutput("ca");
    String writer = " starling.tokenfile=" + saveOutput("token create --role=write");
    String reader = " starling.tokenfile=" + saveOutput("token create --role=read");
    cluster.runAsAdmin("access close");
    try {
      assertEquals(Status.OK, openClient(ca + writer).insert(TABLE, "tls", buildField("a", 1)));
      StarlingClient readOnly = openClient(ca + reader);
      assertEquals(Map.of("a", "1"), readRecord(readOnly, TABLE, "tls"));
      assertEquals("LACKS_ROLE", readOnly.update(TABLE, "tls", buildField("a", 2)).getName());
      assertRejected(ca, "NO_ACCESS");
      assertRejected(
          "starling.endpoints=https://" + cluster.endpoints.get(0) + writer, "check starling.ca");
    } finally {
      cluster.runAsAdmin("access open");
    }
  }

  private static Path saveOutput(String command) throws Exception {
    return Files.writeString(Files.createTempFile(dir, "output", ""), cluster.runAsAdmin(command));
  }
}
