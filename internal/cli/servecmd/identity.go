package servecmd

import (
	"cmp"
	"crypto/rand"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/alecthomas/kong"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/cli/base"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/ring"
)

// defaultDir holds the data of a node that was told no directory, and
// secretName is the file in it with a secret that was made there.
const (
	defaultDir = "starling-data"
	secretName = "secret"
)

// AfterApply takes note of whether the node was told anything of its place in a
// cluster, be it an empty name or a misspelt variable: then it is to join one, and
// must not make one of its own.
func (c *ServeCmd) AfterApply(k *kong.Context) error { //nolint:unparam // as kong wants it
	_, c.hasIdentity = os.LookupEnv(base.SecretVariable)
	c.unknownVariables = findUnknownVariables(k.Model, os.Environ())
	for _, f := range k.Selected().Flags {
		switch f.Name {
		case "name", "dir", "seeds", "secret-file":
			c.hasIdentity = c.hasIdentity || f.Set || slices.ContainsFunc(c.unknownVariables, func(s unknownVariable) bool { return s.nearest == f.Envs[0] })
		}
	}
	c.hasIdentity = c.hasIdentity || slices.ContainsFunc(c.unknownVariables, func(s unknownVariable) bool { return s.nearest == base.SecretVariable })
	return nil
}

// resolveIdentity completes what the node was not told of its place. A node that has
// run before finds its name, and a secret that was made for it, in its directory.
// One that was told nothing at all makes a cluster of its own.
func (c *ServeCmd) resolveIdentity(getenv func(string) string, log *zap.Logger) error {
	dir, err := filepath.Abs(defaultDir)
	if err != nil {
		return err
	}
	if c.Dir != "" {
		dir = c.Dir
	}
	owner, inCluster, err := datadir.Owner(dir)
	if err != nil {
		return err
	}
	if owner != "" || !c.hasIdentity {
		c.Dir = dir
	}
	if c.Name == "" {
		c.Name = owner
	}
	if !c.hasIdentity {
		c.Bootstrap = true
		c.Name = cmp.Or(c.Name, HostName())
	}
	if c.Dir == "" || c.SecretFile != "" || getenv(base.SecretVariable) != "" {
		return nil
	}
	made := filepath.Join(c.Dir, secretName)
	if _, err := os.Stat(made); err == nil {
		c.SecretFile = made
		return nil
	}
	// The secret of a cluster that there is cannot be made again.
	if c.hasIdentity || inCluster {
		return nil
	}
	c.SecretFile = made
	log.Info("making a cluster of this node alone: others need its secret to join", zap.String("secret", made))
	return createSecret(c.Dir, c.Name, made)
}

// HostName is the name of this machine as a node can bear it.
func HostName() string {
	host, err := os.Hostname()
	if err != nil {
		host = ""
	}
	name := strings.Map(func(r rune) rune {
		switch {
		case r >= 'a' && r <= 'z', r >= 'A' && r <= 'Z', r >= '0' && r <= '9', r == '.', r == '_', r == '-':
			return r
		}
		return '-'
	}, host)
	name = strings.Trim(name[:min(len(name), ring.MaxNameLen)], "-.")
	if name == "" {
		return "n1"
	}
	return name
}

// createSecret writes a new secret into the directory of a node, which is made if
// it is not there. The lock of the directory keeps two nodes from making two.
func createSecret(dir, name, path string) error {
	d, err := datadir.OpenDir(dir, name, func() uint64 {
		var b [8]byte
		_, _ = rand.Read(b[:]) // never fails
		return binary.LittleEndian.Uint64(b[:])
	})
	if err != nil {
		return err
	}
	if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
		return errors.Join(err, d.Close())
	}
	made := make([]byte, secret.Least)
	_, _ = rand.Read(made) // never fails
	if err := datadir.ReplaceFile(path, []byte(hex.EncodeToString(made)+"\n")); err != nil {
		return errors.Join(fmt.Errorf("store a new secret: %w", err), d.Close())
	}
	return d.Close()
}

// loadSecret returns the secrets of the cluster from a file or from the variable,
// whichever is given.
func loadSecret(path, variable string, log *zap.Logger) (secret.Set, error) {
	if path == "" && variable == "" {
		return nil, base.Usagef("the node needs the secret of its cluster: openssl rand -hex 32 > secret; chmod 600 secret; and --secret-file secret")
	}
	s, err := base.ReadSecrets(path, variable)
	if err != nil {
		return nil, err
	}
	if info, err := os.Stat(path); err == nil && info.Mode().Perm()&0o007 != 0 {
		// Not refused: containers mount secrets so.
		log.Warn("everybody on this machine can read the secret of the cluster: unless it is a container of its own, "+
			"chmod 600 the file, and replace the secret if others were here", zap.String("file", path))
	}
	return s, nil
}
