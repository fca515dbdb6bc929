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

// roster says which nodes there are once some were added or removed.
type roster struct {
	Nodes []int `json:"nodes"` // their numbers, ascending
	Last  int   `json:"last"`  // the highest number that a node ever had: none is given twice
}

func (h Home) rosterFile() string { return filepath.Join(h.Path, "nodes.json") }

// Nodes returns the nodes that there are by now.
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

// addNode returns a new node, which check approves of, and remembers it.
func (h Home) addNode(check func(Node) error) (Node, error) {
	p, r, err := h.readRoster()
	if err != nil {
		return Node{}, err
	}
	r.Last++
	grown := p
	grown.Nodes = r.Last
	if err := grown.Validate(); err != nil {
		return Node{}, fmt.Errorf("there is no room for another node: %w", err)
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

// removeNode removes all that there is of a node.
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
