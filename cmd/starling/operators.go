package main

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
)

// operator is where a member takes operators.
type operator struct {
	name string
	url  string      // beneath which its paths are
	self schema.Node // what it says of itself
	err  error       // why it is not known
}

// asksAtOnce is how many nodes are asked at the same time.
const asksAtOnce = 8

// operators finds where the nodes for which want holds take operators, by name.
// The node that told of the cluster passes questions on to the others; a node that
// does not take them so is asked directly.
func operators(ctx context.Context, c schema.Cluster, want func(schema.Node) bool) []operator {
	nodes := slices.DeleteFunc(slices.Clone(c.Nodes), func(n schema.Node) bool { return !want(n) })
	slices.SortFunc(nodes, func(a, b schema.Node) int { return compareNames(a.Name, b.Name) })
	// A member that is gone, and the new node of its directory, have one name.
	nodes = slices.CompactFunc(nodes, func(a, b schema.Node) bool { return a.Name == b.Name })
	first := admitted(ctx, c)
	out := make([]operator, len(nodes))
	var group errgroup.Group
	group.SetLimit(asksAtOnce)
	for i, n := range nodes {
		group.Go(func() error {
			out[i] = first.other(ctx, n)
			return nil
		})
	}
	_ = group.Wait() // each has an error of its own
	return out
}

// other finds a node through o, which may be that node.
func (o operator) other(ctx context.Context, n schema.Node) operator {
	if n.Name == o.name {
		return o
	}
	if o.err == nil {
		passed := operator{name: n.Name, url: o.url + "/node/" + n.Name}
		var there schema.Cluster
		passed.err = look(ctx, passed.url+"/cluster", &there)
		passed.self, _ = named(there.Nodes, n.Name)
		switch {
		case passed.err == nil && there.Node == n.Name:
			return passed
		case passed.err != nil && !n.Alive:
			passed.err = &exitError{exitNoAnswer, passed.err}
			return passed
		}
	}
	return direct(ctx, n)
}

// ofSome is the failure of some nodes where others answered: it must not end with
// the exit code that says that none did.
func ofSome(failed error) error {
	if failed == nil {
		return nil
	}
	return &exitError{exitFailure, failed}
}

// noneReached returns why no node takes operators from here, nil if one does.
func noneReached(all []operator) error {
	if len(all) == 0 || slices.ContainsFunc(all, func(o operator) bool { return o.err == nil }) {
		return nil
	}
	return all[0].err
}

func everyMember(n schema.Node) bool { return n.Member }

// direct asks a node where it takes operators.
func direct(ctx context.Context, n schema.Node) operator {
	if n.ClientAddr == "" {
		return operator{name: n.Name, err: &exitError{
			exitNoAnswer, fmt.Errorf("%s has not been seen since the node that was asked started: start it", n.Name),
		}}
	}
	var own schema.Cluster
	if err := look(ctx, urlOf(ctx, n.ClientAddr)+"/cluster", &own); err != nil {
		return operator{name: n.Name, err: err}
	}
	if own.Node != n.Name {
		return operator{name: n.Name, err: fmt.Errorf("at %s, the address of %s, there answers %s", n.ClientAddr, n.Name, own.Node)}
	}
	o := admitted(ctx, own)
	if o.err == nil && o.name != n.Name {
		return operator{name: n.Name, err: notReached(own, fmt.Errorf("there answers %s", o.name))}
	}
	return o
}

// admitted finds a node of the cluster that takes operators from here, by the
// address of the one that told own. That is a loopback address by default, and on
// the machine of another node that one answers there.
func admitted(ctx context.Context, own schema.Cluster) operator {
	self, _ := named(own.Nodes, own.Node)
	if self.AdminAddr == "" {
		return operator{name: own.Node, err: fmt.Errorf("%s does not tell its address for operators", own.Node)}
	}
	o := operator{name: own.Node, url: urlOf(ctx, reachable(self.AdminAddr, self.ClientAddr))}
	var there schema.Cluster
	err := look(ctx, o.url+"/cluster", &there)
	if err == nil && there.ID == own.ID {
		o.name = there.Node
		o.self, _ = named(there.Nodes, there.Node)
		return o
	}
	if err == nil {
		err = fmt.Errorf("there answers %s of another cluster", there.Node)
	}
	o.err = notReached(own, err)
	if _, refused := errors.AsType[*kv.Error](err); refused {
		o.err = err
	}
	return o
}

// notReached says that the node which told own takes no operators from here.
func notReached(own schema.Cluster, why error) error {
	self, _ := named(own.Nodes, own.Node)
	if _, misfit := errors.AsType[*tls.CertificateVerificationError](why); misfit {
		return fmt.Errorf("%s takes operators at %s: %w; or, on the machine of a node, --secret-file gets through", own.Node, self.AdminAddr, why)
	}
	return fmt.Errorf("%s takes operators at %s, which is not reached from here: "+
		"run this on the machine of a node, or have it serve with --admin on an address of your network: %w", own.Node, self.AdminAddr, why)
}

// reachable returns an address on which a node listens as others write it: one
// that listens on all addresses is reached where its clients reach it.
func reachable(listen, client string) string {
	at, err := netip.ParseAddrPort(listen)
	host, _, bad := net.SplitHostPort(client)
	if err != nil || bad != nil || !at.Addr().IsUnspecified() {
		return listen
	}
	return net.JoinHostPort(host, strconv.Itoa(int(at.Port())))
}
