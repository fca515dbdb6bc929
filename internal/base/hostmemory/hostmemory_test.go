package hostmemory

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
)

func TestReadHigh(t *testing.T) {
	for name, c := range map[string]struct {
		mountRoot, group string
		files            map[string]string // memory.high, by directory below the mount point
		want             uint64
	}{
		"a service":                {"/", "/system/db", map[string]string{"system/db": "1000\n", "system": "max\n"}, 1000},
		"a lower limit of a slice": {"/", "/system/db", map[string]string{"system/db": "1000\n", "system": "700\n"}, 700},
		"no limit":                 {"/", "/system/db", map[string]string{"system/db": "max\n", "system/other": "5\n"}, 0},
		"a cgroup namespace":       {"/", "/", map[string]string{".": "900\n"}, 900},
		"a mounted subtree":        {"/pods/a", "/pods/a/db", map[string]string{"db": "800\n", "pods/a/db": "5\n"}, 800},
		"another subtree":          {"/pods/b", "/pods/a", map[string]string{".": "5\n"}, 0},
	} {
		proc, mount := t.TempDir(), t.TempDir()
		files := map[string]string{
			filepath.Join(proc, "7", "cgroup"):    "4:cpu:/system/other\n0::" + c.group + "\n",
			filepath.Join(proc, "7", "mountinfo"): fmt.Sprintf("35 24 0:30 %s %s rw shared:9 - cgroup2 none rw\n", c.mountRoot, mount),
		}
		for dir, text := range c.files {
			files[filepath.Join(mount, dir, "memory.high")] = text
		}
		for path, text := range files {
			if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if err := os.Symlink("7", filepath.Join(proc, "self")); err != nil {
			t.Fatal(err)
		}
		if got := readHigh(proc); got != c.want {
			t.Errorf("%s: the limit is %d, want %d", name, got, c.want)
		}
	}
}
