package devcluster

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
)

// roster is the content of nodes.json. It lists the cluster's nodes once any have been added or removed.
type roster struct {
	Nodes []int `json:"nodes"` // numbers of the current nodes, in ascending order
	Last  int   `json:"last"`  // highest number ever assigned; numbers are never reused
}

func (h Home) rosterFile() string { return filepath.Join(h.Path, "nodes.json") }

// Nodes returns the cluster's current nodes, taking additions and removals into account.
func (h Home) Nodes() ([]Node, error) {
	p, r, err := h.readRoster()
	nodes := make([]Node, len(r.Nodes))
	for i, number := range r.Nodes {
		nodes[i] = p.Node(number)
	}
	return nodes, err
}

func (h Home) readRoster() (Plan, roster, error) {
	p, err := h.readPlan()
	if err != nil {
		return p, roster{}, err
	}
	r := roster{Last: p.Nodes}
	b, err := os.ReadFile(h.rosterFile())
	switch {
	case errors.Is(err, fs.ErrNotExist):
		for i := range p.Nodes {
			r.Nodes = append(r.Nodes, i+1)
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

// addNode assigns the next number to a new node, and saves it in the roster. If check returns an error for
// the node, nothing is saved.
func (h Home) addNode(check func(Node) error) (Node, error) {
	p, r, err := h.readRoster()
	if err != nil {
		return Node{}, err
	}
	r.Last++
	grown := p
	grown.Nodes = r.Last
	if err := grown.Validate(); err != nil {
		return Node{}, fmt.Errorf("cannot add another node: %w", err)
	}
	n := p.Node(r.Last)
	if err := check(n); err != nil {
		return Node{}, err
	}
	if err := os.MkdirAll(filepath.Dir(h.Log(n.Name)), 0o750); err != nil {
		return Node{}, err
	}
	r.Nodes = append(r.Nodes, r.Last)
	return n, h.writeRoster(r)
}

// removeNode removes a node from the roster, and deletes its data and its log.
func (h Home) removeNode(n Node) error {
	_, r, err := h.readRoster()
	if err != nil {
		return err
	}
	r.Nodes = slices.DeleteFunc(r.Nodes, func(number int) bool { return number == n.Number })
	return errors.Join(h.writeRoster(r), os.RemoveAll(filepath.Dir(h.Log(n.Name))))
}

func (h Home) writeRoster(r roster) error {
	b, err := json.Marshal(r)
	if err != nil {
		return err
	}
	next := h.rosterFile() + ".new"
	return errors.Join(os.WriteFile(next, append(b, '\n'), 0o600), os.Rename(next, h.rosterFile()))
}
