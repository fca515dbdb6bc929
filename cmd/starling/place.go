package main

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
func (c *serveCmd) AfterApply(k *kong.Context) error { //nolint:unparam // as kong wants it
	_, c.placed = os.LookupEnv(secretVariable)
	c.strays = strayVariables(k.Model, os.Environ())
	for _, f := range k.Selected().Flags {
		switch f.Name {
		case "name", "dir", "seeds", "secret-file":
			c.placed = c.placed || f.Set || slices.ContainsFunc(c.strays, func(s strayVariable) bool { return s.nearest == f.Envs[0] })
		}
	}
	c.placed = c.placed || slices.ContainsFunc(c.strays, func(s strayVariable) bool { return s.nearest == secretVariable })
	return nil
}

// findPlace completes what the node was not told of its place. A node that has
// run before finds its name, and a secret that was made for it, in its directory.
// One that was told nothing at all makes a cluster of its own.
func (c *serveCmd) findPlace(getenv func(string) string, log *zap.Logger) error {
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
	if owner != "" || !c.placed {
		c.Dir = dir
	}
	if c.Name == "" {
		c.Name = owner
	}
	if !c.placed {
		c.Bootstrap = true
		c.Name = cmp.Or(c.Name, hostName())
	}
	if c.Dir == "" || c.SecretFile != "" || getenv(secretVariable) != "" {
		return nil
	}
	made := filepath.Join(c.Dir, secretName)
	if _, err := os.Stat(made); err == nil {
		c.SecretFile = made
		return nil
	}
	// The secret of a cluster that there is cannot be made again.
	if c.placed || inCluster {
		return nil
	}
	c.SecretFile = made
	log.Info("making a cluster of this node alone: others need its secret to join", zap.String("secret", made))
	return makeSecret(c.Dir, c.Name, made)
}

// hostName is the name of this machine as a node can bear it.
func hostName() string {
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

// makeSecret writes a new secret into the directory of a node, which is made if
// it is not there. The lock of the directory keeps two nodes from making two.
func makeSecret(dir, name, path string) error {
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
