package api

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/auth/audit"
	"github.com/starling-kv/starling/internal/netio/tlsport"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// KV carries requests out. Their errors are [kv.Error] values, which the client
// is told as they are; any other error is reported as internal and logged.
//
// A context ends when the server is closed; the timeout of the request, or the
// default, is the implementation's to keep. It may go on using what a request
// points to after it has returned, but for the Room of a Get.
type KV interface {
	Get(ctx context.Context, g coordinator.Get) (coordinator.Got, error)
	Put(ctx context.Context, p coordinator.Put) (coordinator.PutDone, error)

	Edit(ctx context.Context, e coordinator.Edit) (coordinator.Edited, error)
	Clear(ctx context.Context, e coordinator.Edit, kinds ...kv.ItemKind) (removed int, err error)
	Expire(ctx context.Context, e coordinator.Edit, after time.Duration) (ends int64, err error)
	Look(ctx context.Context, l coordinator.Look) (coordinator.Looked, error)
	ByScore(ctx context.Context, q coordinator.ByScore) (found []coordinator.Scored, more bool, err error)
	Count(ctx context.Context, o coordinator.Options, key kv.Key, kind kv.ItemKind) (uint64, error)
	List(ctx context.Context, l coordinator.List) (coordinator.Listed, error)
}

// Options say what a [Server] works with. All fields but TLS, Web, Limits and Late are
// needed.
type Options struct {
	KV        KV
	Watch     Watch
	Clock     *kv.Clock // translates the ends of keys
	Inspector Inspector
	Repairs   Repairs
	Orders    Orders
	Backups   Backups
	Buckets   Buckets
	Access    Access
	Overview  Overview
	// Copy copies keys for operators. Default: none can.
	Copy Copier
	// DevSocket takes orders about the processes of the nodes. Default: starling dev does not run them.
	DevSocket string
	// Gate judges who comes. Refusals, and what operators do, go to Audit.
	Gate  *access.Gate
	Audit *audit.Log
	// Defaults are those of the cluster, which apply where a bucket chooses nothing.
	Defaults coordinator.Defaults
	// Reach opens a connection on which another node answers operators. Default:
	// there is no other node.
	Reach func(ctx context.Context, node string) (net.Conn, error)
	// Keyring returns the keyring of the cluster, or nil while its id is not yet
	// known: requests on keys are then refused as not ready.
	Keyring func() *vclock.Keyring
	// Registry takes the metrics of this package and is what /metrics shows.
	Registry *prometheus.Registry
	Log      *zap.Logger
	// TLS is for clients who begin with a handshake, on the same ports as all others.
	// Default: they are refused.
	TLS    *tlsport.Port
	Web    Web
	Limits Limits
	// Timeout applies to requests that choose none. What they wait for room is part
	// of it.
	Timeout time.Duration
	// Late, if set, returns how late timers fire at the moment, on average: from
	// one millisecond on, fewer requests are let in at once. It is called often.
	Late func() time.Duration
}

// Limits bound what clients can make a node hold. A zero field takes its
// default.
type Limits struct {
	// ValueBytes is the size of the largest value. Default 4 MiB.
	ValueBytes int
	// Requests is how many requests on keys are under way at once, at most. While
	// the machine does not keep up, it is fewer, but 32 are always let in. Others
	// wait for room, a second at most, and are refused with 503 then. Default 1024.
	Requests int
	// HeldBytes bounds the memory of bodies that are being received or sent, save
	// the first 8 KiB of each, and of heads, save the first 4 KiB: what does not
	// fit is refused with 503. It must hold two of the largest values, and all
	// siblings of a key. Default 48 MiB, or three of the largest values.
	HeldBytes int
	// Connections is how many connections are open at once on each of the two
	// ports; more are refused with 503. Default 8192.
	Connections int
	// Files is how many files the process may have open when it lets in a client;
	// more clients are refused with 503. Default: three quarters of its limit.
	Files int
	// IdleTimeout is how long a connection may stay without a request. Default
	// 2 min.
	IdleTimeout time.Duration
	// HeadTimeout is how long a head may take to come in. Default 10 s.
	HeadTimeout time.Duration
	// Grace is the time that the transfer of a body may take beyond what it
	// takes at MinRate. Default 10 s.
	Grace time.Duration
	// MinRate is the least rate, in bytes a second, at which a client must send
	// and take bodies. Default 64 KiB/s.
	MinRate int
}

func (l Limits) withDefaults() (Limits, error) {
	l.ValueBytes = cmp.Or(l.ValueBytes, 4<<20)
	l.Requests = cmp.Or(l.Requests, 1024)
	l.HeldBytes = cmp.Or(l.HeldBytes, max(48<<20, 3*l.ValueBytes))
	l.Connections = cmp.Or(l.Connections, 8<<10)
	l.Files = cmp.Or(l.Files, filesForClients())
	l.IdleTimeout = cmp.Or(l.IdleTimeout, 2*time.Minute)
	l.HeadTimeout = cmp.Or(l.HeadTimeout, 10*time.Second)
	l.Grace = cmp.Or(l.Grace, 10*time.Second)
	l.MinRate = cmp.Or(l.MinRate, 64<<10)
	if min(l.ValueBytes, l.Requests, l.HeldBytes, l.Connections, l.Files, l.MinRate) < 0 || min(l.IdleTimeout, l.HeadTimeout, l.Grace) < 0 {
		return l, errors.New("api: a limit is negative: use zero for its default")
	}
	if least := max(2*l.ValueBytes, coordinator.ObjectBytes); l.HeldBytes < least {
		return l, fmt.Errorf("api: HeldBytes is %d, too little to answer every request: set it to %d or more", l.HeldBytes, least)
	}
	return l, nil
}

// TransferTime is how long n bytes of a body may take on the wire.
func (l Limits) TransferTime(n int) time.Duration {
	return l.Grace + time.Duration(n)*time.Second/time.Duration(l.MinRate)
}

func (o Options) check() error {
	for _, needed := range []struct {
		missing bool
		name    string
	}{
		{o.KV == nil, "KV"},
		{o.Watch == nil, "Watch"},
		{o.Clock == nil, "Clock"},
		{o.Inspector == nil, "Inspector"},
		{o.Repairs == nil, "Repairs"},
		{o.Orders == nil, "Orders"},
		{o.Backups == nil, "Backups"},
		{o.Buckets == nil, "Buckets"},
		{o.Overview == nil, "Overview"},
		{o.Access == nil || o.Gate == nil || o.Audit == nil, "Access, Gate or Audit"},
		{o.Keyring == nil, "Keyring"},
		{o.Registry == nil, "Registry"},
		{o.Log == nil, "Log"},
		{o.Timeout <= 0, "Timeout"},
	} {
		if needed.missing {
			return fmt.Errorf("api: Options.%s is not set", needed.name)
		}
	}
	return nil
}
