package peers

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestFindCassandra(t *testing.T) {
	defer func(dir string) { jvmDir = dir }(jvmDir)
	formatJava := func(version string) string { return "#!/bin/sh\necho 'openjdk version \"" + version + "\"' >&2\n" }
	for name, tt := range map[string]struct{ jar, java, packagedJava, want string }{
		"from Maven":      {"lib/cassandra-all-5.0.9.jar", "17.0.15", "17.0.1", "Cassandra 5.0.9 on Java 17.0.15"},
		"a release":       {"lib/apache-cassandra-5.0.2.jar", "17", "", "Cassandra 5.0.2 on Java 17"},
		"a package":       {"apache-cassandra-5.0.2.jar", "17", "", "Cassandra 5.0.2 on Java 17"},
		"an old release":  {"lib/apache-cassandra-4.1.9.jar", "17", "", "make cassandra"},
		"only Java 25":    {"lib/cassandra-all-5.0.9.jar", "25.0.1", "", "set JAVA_HOME"},
		"Java 25, and 17": {"lib/cassandra-all-5.0.9.jar", "25.0.1", "17.0.1", "Cassandra 5.0.9 on Java 17.0.1"},
	} {
		home := t.TempDir()
		jvmDir = home
		t.Setenv("PATH", home)
		t.Setenv("JAVA_HOME", home)
		t.Setenv("CASSANDRA_HOME", home)
		for path, text := range map[string]string{
			tt.jar: "", "lib/jamm-0.4.0.jar": "", "bin/java": formatJava(tt.java), "java-17-openjdk/bin/java": formatJava(tt.packagedJava),
		} {
			path = filepath.Join(home, path)
			if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(text), 0o700)); err != nil {
				t.Fatal(err)
			}
		}
		if got := FindCassandra(t.Context(), "", 512); got.Version != tt.want && !strings.Contains(got.Missing, tt.want) {
			t.Errorf("%s: %+v", name, got)
		}
	}
}
