package datadir

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestPermissionAdviceQuotesDirectory(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "my data")
	if err := os.Mkdir(dir, 0o700); err != nil {
		t.Fatal(err)
	}
	for _, path := range []string{dir, dir + " is missing"} {
		if got := permissionAdvice(path, 1000, 1000); !strings.HasSuffix(got, " '"+path+"'") {
			t.Errorf("the directory is not quoted: %s", got)
		}
	}
}
