package devcluster

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/dev/devcontrol"
)

// MaxDelay is the longest round trip that [devcontrol.OpSlow] adds. Far above it, the nodes could not connect.
const MaxDelay = 500 * time.Millisecond

// changeNetwork performs [devcontrol.OpPartition], [devcontrol.OpSlow] or [devcontrol.OpHeal].
func (s *supervisor) changeNetwork(req request) error {
	if s.starting {
		return errStarting
	}
	named := s.children
	if req.op != devcontrol.OpHeal {
		named = nil
		for name := range strings.SplitSeq(req.name, ",") {
			c, err := s.findChild(name)
			if err != nil {
				return err
			}
			named = append(named, c)
		}
	}
	change, err := s.planFault(req, named)
	if err != nil {
		return err
	}
	for _, c := range named {
		change(&c.fault)
	}
	if err := s.writeFaults(); err != nil {
		return err
	}
	*req.list = s.listStatuses()
	s.Report(Event{Kind: EventNetwork, Network: DescribeNetwork(*req.list)})
	return nil
}

// planFault validates a request, and returns the change to make to the fault of each named node.
func (s *supervisor) planFault(req request, named []*child) (func(*devcontrol.Fault), error) {
	switch req.op {
	case devcontrol.OpPartition:
		if !slices.ContainsFunc(s.children, func(c *child) bool { return !slices.Contains(named, c) }) {
			return nil, errors.New("no node would be left on the other side: name only the nodes to cut off from the rest")
		}
		side := 1
		for _, c := range s.children {
			side = max(side, c.fault.Side+1)
		}
		return func(f *devcontrol.Fault) { f.Side = side }, nil
	case devcontrol.OpSlow:
		delay, err := time.ParseDuration(req.delay)
		if err != nil || delay < 0 || delay > MaxDelay {
			return nil, fmt.Errorf("invalid delay %q: use 0 to %v, such as 200ms, or pause the node instead", req.delay, MaxDelay)
		}
		return func(f *devcontrol.Fault) { f.DelayMS = float64(delay) / float64(time.Millisecond) }, nil
	default:
		return func(f *devcontrol.Fault) { *f = devcontrol.Fault{} }, nil
	}
}

// writeFaults replaces the fault file, and returns once all nodes act on its content.
func (s *supervisor) writeFaults() error {
	byAddress := make(map[string]devcontrol.Fault)
	for _, c := range s.children {
		if c.fault == (devcontrol.Fault{}) {
			continue // every node parses the file several times per second, so it must not grow with the cluster
		}
		byAddress[c.node.Peer], byAddress[c.node.Gossip] = c.fault, c.fault
		byAddress[c.node.Listen] = c.fault // links between clusters use the client ports
	}
	err := replaceJSON(s.Workspace.Faults(), devcontrol.FaultTable{ByAddress: byAddress, AntiEntropyOff: s.antiEntropyOff})
	time.Sleep(devcontrol.FaultsMaxAge)
	return err
}

// isInMinority reports whether a network partition leaves c with at most half of its cluster's nodes.
func (s *supervisor) isInMinority(c *child) bool {
	together, all := 0, s.listChildren(c.node.Cluster)
	for _, other := range all {
		if other.fault.Side == c.fault.Side {
			together++
		}
	}
	return 2*together <= len(all)
}

// findCommonSide returns the side of a network partition that holds a whole cluster, or 0 if the cluster is split.
func (s *supervisor) findCommonSide(cluster string) (side int) {
	for i, c := range s.listChildren(cluster) {
		if i > 0 && c.fault.Side != side {
			return 0
		}
		side = c.fault.Side
	}
	return side
}

// DescribeNetwork summarizes the network faults of a cluster in one line, such as "partitioned into n1,n2 | n3".
func DescribeNetwork(list []devcontrol.Status) string {
	var sides []int
	var groups, faults []string
	for _, s := range list {
		if i := slices.Index(sides, s.Side); i >= 0 {
			groups[i] += "," + s.Name
		} else {
			sides, groups = append(sides, s.Side), append(groups, s.Name)
		}
		if s.DelayMS > 0 {
			faults = append(faults, fmt.Sprintf("%s is slowed by %v", s.Name, s.Delay()))
		}
	}
	if len(groups) > 1 {
		faults = slices.Insert(faults, 0, "partitioned into "+strings.Join(groups, " | "))
	}
	if len(faults) == 0 {
		return "no faults"
	}
	return strings.Join(faults, "; ")
}
