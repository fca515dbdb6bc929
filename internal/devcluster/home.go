package devcluster

import (
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
)

// Workspace is the directory in which a cluster keeps its files:
//
//	cluster.json   the Plan
//	nodes.json     the current nodes, if any were added or removed
//	secret         the cluster secret, readable only by the file's owner
//	n1/data        the data directory of node n1
//	n1/log         the log of node n1, across all its restarts
type Home struct {
	Path      string
	temporary bool
}

// OpenWorkspace opens the workspace at path, and creates it if necessary. If path is empty, it creates a
// temporary workspace. It returns an error if the workspace was created for a different plan.
func OpenHome(path string, p Plan) (Home, error) {
	h := Home{Path: path, temporary: path == ""}
	if h.temporary {
		made, err := os.MkdirTemp("", "starling-dev-")
		if err != nil {
			return Home{}, err
		}
		h.Path = made
	}
	absolute, err := filepath.Abs(h.Path)
	if err != nil {
		return Home{}, err
	}
	h.Path = absolute
	if err := h.createFiles(p); err != nil {
		return Home{}, errors.Join(err, h.Close())
	}
	return h, nil
}

// Close removes the workspace if it is temporary.
func (h Home) Close() error {
	if !h.temporary {
		return nil
	}
	return os.RemoveAll(h.Path)
}

// Secret returns the path of the file with the cluster secret.
func (h Home) Secret() string { return filepath.Join(h.Path, "secret") }

// Data returns the path of a node's data directory. The node creates the directory itself.
func (h Home) Data(node string) string { return filepath.Join(h.Path, node, "data") }

// Log returns the path of a node's log file.
func (h Home) Log(node string) string { return filepath.Join(h.Path, node, "log") }

func (h Home) planFile() string { return filepath.Join(h.Path, "cluster.json") }

// createFiles creates the files that are missing from the workspace. It writes the plan first, because that
// file marks the directory as a workspace.
func (h Home) createFiles(p Plan) error {
	old, err := h.readPlan()
	switch {
	case errors.Is(err, fs.ErrNotExist):
		err = h.claimDir(p)
	case err == nil && old != p:
		err = fmt.Errorf("%s holds a cluster that was started with %s: use the same flags, or choose another --dir", h.Path, old)
	}
	if err != nil {
		return err
	}
	for _, n := range p.Layout() {
		if err := os.MkdirAll(filepath.Dir(h.Log(n.Name)), 0o750); err != nil {
			return err
		}
	}
	return h.ensureSecret()
}

func (h Home) readPlan() (Plan, error) {
	b, err := os.ReadFile(h.planFile())
	if err != nil {
		return Plan{}, err
	}
	var p Plan
	if err := json.Unmarshal(b, &p); err != nil {
		return Plan{}, fmt.Errorf("%s: %w: choose another --dir", h.planFile(), err)
	}
	return p, nil
}

func (h Home) claimDir(p Plan) error {
	entries, err := os.ReadDir(h.Path)
	switch {
	case err == nil && len(entries) > 0:
		return fmt.Errorf("%s is not empty and does not contain a dev cluster: choose another --dir", h.Path)
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return err
	}
	if err := os.MkdirAll(h.Path, 0o750); err != nil {
		return err
	}
	b, err := json.Marshal(p)
	if err != nil {
		return err
	}
	return os.WriteFile(h.planFile(), append(b, '\n'), 0o600)
}

func (h Home) ensureSecret() error {
	f, err := os.OpenFile(h.Secret(), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	if err != nil {
		return err
	}
	secret := make([]byte, 32)
	_, _ = rand.Read(secret) // crypto/rand.Read never fails
	_, err = fmt.Fprintln(f, hex.EncodeToString(secret))
	return errors.Join(err, f.Close())
}
