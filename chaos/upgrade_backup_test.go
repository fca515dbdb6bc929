//go:build e2e

package chaos

import (
	"bytes"
	"path/filepath"
	"testing"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

// TestRestoresBackupsOfEarlyReleases covers the releases that have backups, but no exports to compare with. Each took its backup from
// the data directory in its archive, so a node on that directory has the expected data. [TestServesDataOfReleases] covers later releases.
func TestRestoresBackupsOfEarlyReleases(t *testing.T) {
	for _, release := range []struct {
		name, commit string
		buckets      []string
	}{
		{"0.2", "6999e0b", []string{"plain", "redis-0"}},
		{"0.3", "3ea77b2", []string{"plain", "redis-0~tag", "redis-8~one"}},
	} {
		t.Run(release.name, func(t *testing.T) {
			s := unpackRelease(t, release.commit, 1)
			mustRun(s, "tar", "-xzf", "testdata/backup-"+release.commit+".tar.gz", "-C", s.Dir)
			repository := filepath.Join(s.Dir, backupDir)
			mustRun(s, clustertest.Binary, "backup", "verify", repository)
			original := s.StartFounders("--dir="+s.DataDir("data"), longTimeout)[0]
			restored := clustertest.New(t, 1, 1).StartFounders(longTimeout, "--partitions=16")[0]
			s.MustCLI(restored.URL, "backup", "restore", repository)
			for _, bucket := range release.buckets {
				want := exportBucket(original, bucket)
				s.MustCLI(original.URL, "delete", bucket+"/value")
				s.MustCLI(original.URL, "put", bucket+"/newer", "v")
				s.MustCLI(original.URL, "backup", "restore", repository, "--rewind", "--at=2027-01-01T0141", "--bucket="+bucket, "--writers-stopped")
				for step, node := range map[string]*clustertest.Node{"restore": restored, "rewind": original} {
					if got := exportBucket(node, bucket); !bytes.Equal(got, want) {
						t.Errorf("after the %s, %s has\n%.600s\nwant\n%.600s", step, bucket, got, want)
					}
				}
			}
		})
	}
}
