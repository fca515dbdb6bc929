// Package secretfile reads the file with the cluster secret, for nodes and commands alike.
package secretfile

import (
	"fmt"
	"io"
	"os"

	"github.com/starling-kv/starling/internal/base/shell"
)

// Read returns the text of a secret file. It refuses a file that every user can read or change, because the secret makes its
// holder an admin. A pipe is exempt.
func Read(path string) (string, error) {
	f, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer f.Close() //nolint:errcheck // the file is only read
	info, err := f.Stat()
	if err != nil {
		return "", err
	}
	if mode := info.Mode(); mode.IsRegular() && mode&0o006 != 0 {
		return "", fmt.Errorf("every user on this machine has access to the cluster secret (mode %04o): run chmod o-rw %s, "+
			"or mount the file with mode 0440; rotate the secret if others may have read it", mode.Perm(), shell.Quote(path))
	}
	text, err := io.ReadAll(f)
	return string(text), err
}
