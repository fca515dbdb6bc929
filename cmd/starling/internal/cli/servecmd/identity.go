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

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/node/storage/datadir"
	"github.com/starling-kv/starling/ring"
)

// defaultDir is the data directory of a node started without --dir. secretName is the file in a data
// directory that holds a generated secret.
const (
	defaultDir = "starling-data"
	secretName = "secret"
)

// AfterApply is a kong hook that records whether the node was given a name, a directory, seeds or a secret.
// Such a node is meant to join a cluster and must not create its own. To be safe, even an empty value or a
// misspelled variable counts as given.
func (c *ServeCmd) AfterApply(k *kong.Context) error {
	_, c.hasIdentity = os.LookupEnv(base.SecretVariable)
	c.unknownVariables = findUnknownVariables(k.Model, os.Environ())
	isMisspelled := func(variable string) bool {
		return slices.ContainsFunc(c.unknownVariables, func(s unknownVariable) bool { return s.nearest == variable })
	}
	for _, f := range k.Selected().Flags {
		switch f.Name {
		case "name", "dir", "seeds", "secret-file":
			c.hasIdentity = c.hasIdentity || f.Set || isMisspelled(f.Envs[0])
		}
	}
	c.hasIdentity = c.hasIdentity || isMisspelled(base.SecretVariable)
	return nil
}

// resolveIdentity fills in the name, directory and secret that the user did not give. A node that has run
// before finds its name and any generated secret in its directory. If the user gave no name, directory, seeds
// or secret, the node bootstraps a single-node cluster.
func (c *ServeCmd) resolveIdentity(getenv func(string) string, log *zap.Logger) error {
	dir, err := filepath.Abs(defaultDir)
	if err != nil {
		return err
	}
	if c.Dir != "" {
		dir = c.Dir
	}
	owner, inCluster, err := datadir.ReadOwner(dir)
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
	// Never generate a secret for an existing cluster: it would not match the other nodes' secret.
	if c.hasIdentity || inCluster {
		return nil
	}
	c.SecretFile = made
	log.Info("creating a single-node cluster: other nodes need its secret to join", zap.String("secret", made))
	return createSecret(c.Dir, c.Name, made)
}

// HostName returns this machine's host name, converted to a valid node name.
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

// createSecret writes a new random secret into a node's directory, which it creates if necessary. It holds
// the directory's lock, so that two processes cannot create different secrets.
func createSecret(dir, name, path string) error {
	d, err := datadir.Open(dir, name, func() uint64 {
		var b [8]byte
		_, _ = rand.Read(b[:]) // crypto/rand.Read never fails
		return binary.LittleEndian.Uint64(b[:])
	})
	if err != nil {
		return err
	}
	if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
		return errors.Join(err, d.Close())
	}
	made := make([]byte, secret.MinBytes)
	_, _ = rand.Read(made) // crypto/rand.Read never fails
	if err := datadir.ReplaceFile(path, []byte(hex.EncodeToString(made)+"\n")); err != nil {
		return errors.Join(fmt.Errorf("store a new secret: %w", err), d.Close())
	}
	return d.Close()
}

// loadSecret returns the cluster secrets from the file at path, or from variable, which is the value of an
// environment variable.
func loadSecret(path, variable string) (secret.Set, error) {
	if path == "" && variable == "" {
		return nil, base.Usagef("the node needs the cluster secret: give its file with --secret-file; " +
			"for a new cluster, create one with: openssl rand -hex 32 > secret; chmod 600 secret")
	}
	return base.ReadSecrets(path, variable)
}
