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
	"slices"

	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

// Workspace is the directory in which a cluster keeps its files:
//
//	cluster.json   the Plan
//	nodes.json     the current nodes, if any were added or removed
//	faults.json    the network faults in force
//	secret         the cluster secret, readable only by the file's owner
//	n1/data        the data directory of node n1
//	n1/log         the log of node n1, across all its restarts
//
// With two clusters, "secret" is that of [East], and there are more files:
//
//	west.secret    the secret of West
//	east.token     an admin token of East, for starling link add
//	carts.linked   marks a bucket that starling dev has linked
type Workspace struct {
	Path      string
	temporary bool
}

// OpenWorkspace opens the workspace at path, and creates it if necessary. If path is empty, it creates a
// temporary workspace. It returns an error if the workspace was created for a different plan.
func OpenWorkspace(path string, p Plan) (Workspace, error) {
	h := Workspace{Path: path, temporary: path == ""}
	if h.temporary {
		made, err := os.MkdirTemp("", "starling-dev-")
		if err != nil {
			return Workspace{}, err
		}
		h.Path = made
	}
	absolute, err := filepath.Abs(h.Path)
	if err != nil {
		return Workspace{}, err
	}
	h.Path = absolute
	if err := h.createFiles(p); err != nil {
		return Workspace{}, errors.Join(err, h.Close())
	}
	return h, nil
}

// FindWorkspace returns the directory in which a running node's cluster keeps its files.
func FindWorkspace(s devcontrol.Status) Workspace {
	return Workspace{Path: filepath.Dir(filepath.Dir(s.Log))}
}

// Close removes the workspace if it is temporary.
func (h Workspace) Close() error {
	if !h.temporary {
		return nil
	}
	return os.RemoveAll(h.Path)
}

// Secret returns the path of the file with the cluster secret.
func (h Workspace) Secret() string { return filepath.Join(h.Path, "secret") }

// SecretOf is like [Workspace.Secret] for the named cluster.
func (h Workspace) SecretOf(cluster string) string {
	if cluster == West {
		return filepath.Join(h.Path, "west.secret")
	}
	return h.Secret()
}

// EastToken returns the path of the file with an admin token of [East].
func (h Workspace) EastToken() string { return filepath.Join(h.Path, "east.token") }

// LinkMarker returns the path of the file that marks a bucket as linked.
func (h Workspace) LinkMarker(bucket string) string { return filepath.Join(h.Path, bucket+".linked") }

// Faults returns the path of the [devcontrol.FaultFile].
func (h Workspace) Faults() string { return filepath.Join(h.Path, "faults.json") }

// Data returns the path of a node's data directory. The node creates the directory itself.
func (h Workspace) Data(node string) string { return filepath.Join(h.Path, node, "data") }

// Log returns the path of a node's log file.
func (h Workspace) Log(node string) string { return filepath.Join(h.Path, node, "log") }

func (h Workspace) planFile() string { return filepath.Join(h.Path, "cluster.json") }

// createFiles creates the files that are missing from the cluster's directory. It writes cluster.json first,
// because that file marks the directory as a workspace.
func (h Workspace) createFiles(p Plan) error {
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
	for _, n := range p.AllNodes() {
		if err := os.MkdirAll(filepath.Dir(h.Log(n.Name)), 0o750); err != nil {
			return err
		}
	}
	if p.HasTwoClusters {
		return errors.Join(ensureSecret(h.SecretOf(East)), ensureSecret(h.SecretOf(West)))
	}
	return ensureSecret(h.Secret())
}

func (h Workspace) readPlan() (Plan, error) {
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

func (h Workspace) claimDir(p Plan) error {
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

func ensureSecret(path string) error {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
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

// roster is the content of nodes.json. It lists the cluster's nodes once any have been added or removed.
type roster struct {
	Nodes []int `json:"nodes"` // numbers of the current nodes, in ascending order
	Last  int   `json:"last"`  // highest number ever assigned; numbers are never reused
	// AddedWest counts the nodes that were ever added to [West]. Last leaves that cluster out.
	AddedWest int `json:"added_west,omitempty"`
}

func (h Workspace) rosterFile() string { return filepath.Join(h.Path, "nodes.json") }

// Nodes returns the cluster's current nodes, taking additions and removals into account.
func (h Workspace) Nodes() ([]Node, error) {
	p, r, err := h.readRoster()
	nodes := make([]Node, len(r.Nodes))
	for i, number := range r.Nodes {
		nodes[i] = p.Node(number)
	}
	return nodes, err
}

func (h Workspace) readRoster() (Plan, roster, error) {
	p, err := h.readPlan()
	if err != nil {
		return p, roster{}, err
	}
	r := roster{Last: p.Nodes}
	b, err := os.ReadFile(h.rosterFile())
	switch {
	case errors.Is(err, fs.ErrNotExist):
		for _, n := range p.AllNodes() {
			r.Nodes = append(r.Nodes, n.Number)
		}
		return p, r, nil
	case err == nil:
		err = json.Unmarshal(b, &r)
	}
	if err != nil {
		return p, roster{}, fmt.Errorf("%s: %w: choose another --dir", h.rosterFile(), err)
	}
	return p, r, nil
}

// addNode assigns the next unused number to a new node, and saves it in nodes.json. If check returns an error
// for the node, nothing is saved.
func (h Workspace) addNode(cluster string, check func(Node) error) (Node, error) {
	p, r, err := h.readRoster()
	if err != nil {
		return Node{}, err
	}
	grown := p
	switch {
	case cluster != "" && !p.HasTwoClusters:
		return Node{}, errors.New("only one cluster is running: leave out --cluster")
	case cluster == West:
		r.AddedWest++
		grown.Nodes += r.AddedWest
	default:
		r.Last++
		grown.Nodes = r.Last
	}
	if err := grown.Validate(); err != nil {
		return Node{}, fmt.Errorf("cannot add another node: %w", err)
	}
	n := p.Node(p.findOffset(cluster) + grown.Nodes)
	if err := check(n); err != nil {
		return Node{}, err
	}
	if err := os.MkdirAll(filepath.Dir(h.Log(n.Name)), 0o750); err != nil {
		return Node{}, err
	}
	r.Nodes = append(r.Nodes, n.Number)
	slices.Sort(r.Nodes)
	return n, h.writeRoster(r)
}

// removeNode removes a node from nodes.json, and deletes its data and its log.
func (h Workspace) removeNode(n Node) error {
	_, r, err := h.readRoster()
	if err != nil {
		return err
	}
	r.Nodes = slices.DeleteFunc(r.Nodes, func(number int) bool { return number == n.Number })
	return errors.Join(h.writeRoster(r), os.RemoveAll(filepath.Dir(h.Log(n.Name))))
}

func (h Workspace) writeRoster(r roster) error { return replaceJSON(h.rosterFile(), r) }

// replaceJSON replaces a file atomically.
func replaceJSON(path string, content any) error {
	b, err := json.Marshal(content)
	if err != nil {
		return err
	}
	next := path + ".new"
	return errors.Join(os.WriteFile(next, append(b, '\n'), 0o600), os.Rename(next, path))
}
