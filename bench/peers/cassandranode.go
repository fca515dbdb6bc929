package peers

import (
	"archive/zip"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
)

// Cassandra is an installation of Apache Cassandra 5.0. Only its jars are used, not its configuration or data.
type Cassandra struct {
	Version string
	Missing string // if set, why Cassandra cannot run, and the remedy

	java, home, serverJar, agentJar string
	heapMiB                         int
}

// packagedCassandra is where Apache's Debian and RPM packages install the jars.
const packagedCassandra = "/usr/share/cassandra"

// jvmDir is where Linux distributions install each version of Java. Tests replace it.
var jvmDir = "/usr/lib/jvm"

var (
	// The server's jar is named cassandra-all in Maven, and apache-cassandra in releases.
	serverJarName = regexp.MustCompile(`^(?:cassandra-all|apache-cassandra)-(5\.0\.\d+)\.jar$`)
	agentJarName  = regexp.MustCompile(`^jamm-[\d.]+\.jar$`)
	java17Version = regexp.MustCompile(`version "(17[^"]*)"`)
)

// FindCassandra looks for Cassandra's jars in home and its subdirectory lib, and for Java 17. If home is
// empty, it uses $CASSANDRA_HOME, or else the directory of Apache's packages. Each node gets a heap of heapMiB.
func FindCassandra(ctx context.Context, home string, heapMiB int) Cassandra {
	home, err := filepath.Abs(cmp.Or(home, os.Getenv("CASSANDRA_HOME"), packagedCassandra))
	c := Cassandra{home: home, serverJar: findJar(home, serverJarName), agentJar: findJar(home, agentJarName), heapMiB: heapMiB}
	if err != nil || c.serverJar == "" || c.agentJar == "" {
		c.Missing = fmt.Sprintf("Cassandra 5.0 is not installed in %s: name its directory with --cassandra, "+
			"or run make cassandra in Starling's source tree and use --cassandra bin/cassandra", home)
		return c
	}
	var version string
	if c.java, version = findJava17(ctx); c.java == "" {
		c.Missing = "Cassandra needs Java 17: apt-get install openjdk-17-jre-headless, or set JAVA_HOME to a JDK 17"
		return c
	}
	c.Version = fmt.Sprintf("Cassandra %s on Java %s", serverJarName.FindStringSubmatch(filepath.Base(c.serverJar))[1], version)
	return c
}

// findJava17 returns the first Java 17 in $JAVA_HOME, on the PATH or in jvmDir, or "" if there is none.
// The machine's default Java is usually too new for Cassandra.
func findJava17(ctx context.Context) (path, version string) {
	var candidates []string
	if dir := os.Getenv("JAVA_HOME"); dir != "" {
		candidates = append(candidates, filepath.Join(dir, "bin", "java"))
	}
	packaged, _ := filepath.Glob(filepath.Join(jvmDir, "*-17*", "bin", "java")) // the pattern is valid
	for _, java := range slices.Concat(candidates, []string{"java"}, packaged) {
		found, line, _ := findProgram(ctx, java, "-version", "version", "") // a missing program has no version
		if match := java17Version.FindStringSubmatch(line); match != nil {
			return found, match[1]
		}
	}
	return "", ""
}

// findJar returns the path of a matching file in home or its subdirectory lib, or "" if there is none.
func findJar(home string, name *regexp.Regexp) string {
	for _, dir := range []string{home, filepath.Join(home, "lib")} {
		entries, _ := os.ReadDir(dir) // a missing directory has no jars
		for _, entry := range entries {
			if name.MatchString(entry.Name()) {
				return filepath.Join(dir, entry.Name())
			}
		}
	}
	return ""
}

// startNode configures and starts node i. Its data goes below dataDir, and its configuration and log below at.Dir.
func (c Cassandra) startNode(ctx context.Context, at Location, i int, dataDir string, mode CommitLog) (*process, error) {
	name := fmt.Sprintf("c%d", i+1)
	conf, data := filepath.Join(at.Dir, name+"-conf"), filepath.Join(dataDir, name)
	hints, err := readCompilerHints(c.serverJar)
	if err != nil {
		return nil, err
	}
	yaml, logback := filepath.Join(conf, "cassandra.yaml"), filepath.Join(conf, "logback.xml")
	compiler := filepath.Join(conf, "hotspot_compiler")
	err = errors.Join(os.MkdirAll(conf, 0o700), os.MkdirAll(data, 0o700),
		os.WriteFile(yaml, []byte(formatCassandraYAML(at, i, mode)), 0o600),
		os.WriteFile(logback, []byte(cassandraLogback), 0o600), os.WriteFile(compiler, hints, 0o600))
	if err != nil {
		return nil, err
	}
	jemalloc := findJemalloc()
	args := append(listJVMOptions(c.heapMiB),
		"-javaagent:"+c.agentJar, "-XX:CompileCommandFile="+compiler, "-Djava.io.tmpdir="+conf, "-Djna.tmpdir="+conf,
		"-Dcassandra.config=file://"+yaml, "-Dlogback.configurationFile="+logback, "-Dcassandra.storagedir="+data,
		"-Dcassandra.libjemalloc="+cmp.Or(jemalloc, "-"), "-Dcassandra-foreground=yes", "-Dcassandra.skip_wait_for_gossip_to_settle=0",
		"-cp", filepath.Join(c.home, "*")+":"+filepath.Join(c.home, "lib", "*"), "org.apache.cassandra.service.CassandraDaemon")
	cmd := exec.CommandContext(ctx, c.java, args...) //nolint:gosec // a store that the operator installed
	cmd.Env = append(os.Environ(), "MALLOC_ARENA_MAX=4", "LD_PRELOAD="+jemalloc)
	return startCommand(at.Dir, name, cmd)
}

// readCompilerHints returns the inlining hints that Cassandra's start script passes to the JVM.
func readCompilerHints(serverJar string) ([]byte, error) {
	jar, err := zip.OpenReader(serverJar)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", serverJar, err)
	}
	defer jar.Close() //nolint:errcheck // only read from
	hints, err := fs.ReadFile(jar, "META-INF/hotspot_compiler")
	return append([]byte("quiet\n"), hints...), err // otherwise the JVM would log every hint
}

// findJemalloc returns the allocator that Cassandra's start script preloads, or "" if it is not installed.
func findJemalloc() string {
	for _, pattern := range []string{"/usr/lib/*/libjemalloc.so.2", "/usr/lib64/libjemalloc.so.2"} {
		if found, _ := filepath.Glob(pattern); len(found) > 0 {
			return found[0]
		}
	}
	return ""
}

// listJVMOptions returns the options of Apache's jvm-server.options, jvm17-server.options and cassandra-env.sh.
// Three changes favor Cassandra: assertions (-ea) and the GC log are off, and the heap uses transparent huge
// pages, as Starling's does.
func listJVMOptions(heapMiB int) []string {
	options := strings.Fields(fmt.Sprintf(`-Xms%[1]dm -Xmx%[1]dm -Xss256k -XX:+AlwaysPreTouch -XX:+UseThreadPriorities
		-XX:+UseTLAB -XX:+ResizeTLAB -XX:+UseNUMA -XX:+PerfDisableSharedMem
		-XX:+UseG1GC -XX:+ParallelRefProcEnabled -XX:MaxTenuringThreshold=2 -XX:G1HeapRegionSize=16m
		-XX:+UnlockExperimentalVMOptions -XX:G1NewSizePercent=50 -XX:G1RSetUpdatingPauseTimePercent=5 -XX:MaxGCPauseMillis=300
		-XX:InitiatingHeapOccupancyPercent=70 -XX:ParallelGCThreads=%[2]d -XX:ConcGCThreads=%[2]d
		-Djava.net.preferIPv4Stack=true -Djdk.attach.allowAttachSelf=true -Dio.netty.tryReflectionSetAccessible=true`,
		heapMiB, runtime.NumCPU()))
	if runtime.GOOS == "linux" {
		options = append(options, "-XX:+UseTransparentHugePages")
	}
	for name := range strings.FieldsSeq(exportedJavaPackages) {
		options = append(options, "--add-exports="+name+"=ALL-UNNAMED")
	}
	for name := range strings.FieldsSeq(openedJavaPackages) {
		options = append(options, "--add-opens="+name+"=ALL-UNNAMED")
	}
	return options
}

// Cassandra uses these internal packages of the JDK.
const (
	exportedJavaPackages = `java.base/jdk.internal.misc java.base/jdk.internal.ref java.base/jdk.internal.util java.base/sun.nio.ch
		java.base/java.lang.ref java.management.rmi/com.sun.jmx.remote.internal.rmi java.rmi/sun.rmi.registry java.rmi/sun.rmi.server
		java.sql/java.sql jdk.unsupported/sun.misc`
	openedJavaPackages = `java.base/java.lang java.base/java.lang.module java.base/java.lang.reflect java.base/java.io java.base/java.nio
		java.base/java.math java.base/java.net java.base/java.util java.base/java.util.concurrent java.base/java.util.concurrent.atomic
		java.base/jdk.internal.loader java.base/jdk.internal.ref java.base/jdk.internal.reflect java.base/jdk.internal.math
		java.base/jdk.internal.module java.base/jdk.internal.util.jar java.base/sun.nio.ch jdk.management/com.sun.management.internal`
)

const cassandraLogback = `<configuration>
  <appender name="out" class="ch.qos.logback.core.ConsoleAppender">
    <encoder><pattern>%level %d %logger{0} %msg%n</pattern></encoder>
  </appender>
  <root level="WARN"><appender-ref ref="out"/></root>
</configuration>
`

// cassandraSettings holds the settings of cassandra_latest.yaml that concern this load and differ from the
// built-in defaults. Apache recommends that file for new clusters and for evaluations. With the batch
// commit log, each write holds a thread until its sync, so concurrent_writes must cover all clients.
const cassandraSettings = `concurrent_writes: 128
partitioner: org.apache.cassandra.dht.Murmur3Partitioner
endpoint_snitch: SimpleSnitch
storage_compatibility_mode: NONE
commitlog_disk_access_mode: auto
memtable: {configurations: {trie: {class_name: TrieMemtable}, default: {inherits: trie}}}
memtable_allocation_type: offheap_objects
sstable: {selected_format: bti}
column_index_size: 4KiB
key_cache_size: 0MiB
default_compaction: {class_name: UnifiedCompactionStrategy, parameters: {scaling_parameters: T4, target_sstable_size: 1GiB}}
trickle_fsync: true
uuid_sstable_identifiers_enabled: true
`

// tokensPerNode is the value of num_tokens in Apache's configuration files.
const tokensPerNode = 16

// formatCassandraYAML returns the configuration of node i. All nodes are seeds and have evenly spaced tokens
// from the start, so they can start concurrently instead of joining one by one.
func formatCassandraYAML(at Location, i int, mode CommitLog) string {
	const spacing = math.MaxUint64 / (tokensPerNode*CassandraNodes + 1)
	tokens, seeds := make([]string, 0, tokensPerNode), make([]string, 0, CassandraNodes)
	for nth := range tokensPerNode {
		tokens = append(tokens, strconv.FormatInt(math.MinInt64+int64(uint64(nth*CassandraNodes+i+1)*spacing), 10))
	}
	for seed := range CassandraNodes {
		seeds = append(seeds, at.address(CassandraNodes+seed))
	}
	yaml := cassandraSettings + fmt.Sprintf(`cluster_name: bench
listen_address: 127.0.0.1
rpc_address: 127.0.0.1
native_transport_port: %d
storage_port: %d
seed_provider: [{class_name: org.apache.cassandra.locator.SimpleSeedProvider, parameters: [{seeds: %q}]}]
auto_bootstrap: false
num_tokens: %d
initial_token: %q
commitlog_sync: %s
`, at.Port+i, at.Port+CassandraNodes+i, strings.Join(seeds, ","), tokensPerNode, strings.Join(tokens, ","), mode)
	if mode == PeriodicCommitLog {
		yaml += "commitlog_sync_period: 10000ms\n"
	}
	return yaml
}
