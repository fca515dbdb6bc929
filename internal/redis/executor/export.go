package executor

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"math"
	"strings"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/collections"
	"github.com/starling-kv/starling/coordinator/txn"
	"github.com/starling-kv/starling/internal/exportfile"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/internal/redis/queues"
	"github.com/starling-kv/starling/kv"
)

// These internal commands export and import one line of a list or stream. Their arguments are the key and a
// JSON document. The reply is a JSON object or a Redis error.
const (
	procExport = "\x00export"
	procImport = "\x00import"
)

// QueueTransfer exports and imports lists and streams. Only Redis commands can use these types, so their format is defined here.
type QueueTransfer struct{ Procedures }

// exportStep is both the request and the reply of procExport.
type exportStep struct {
	Kind kv.ItemKind         `json:"kind"`
	At   exportfile.Position `json:"at"`
	Line exportfile.Line     `json:"line"`
}

// ExportQueue reads one line of a list or stream atomically, and returns the position of the next. The line
// has no type if there is nothing to export.
func (c QueueTransfer) ExportQueue(
	ctx context.Context, key kv.Key, kind kv.ItemKind, at exportfile.Position,
) (exportfile.Line, exportfile.Position, error) {
	var out exportStep
	err := c.runJSON(ctx, key, procExport, exportStep{Kind: kind, At: at}, &out)
	return out.Line, out.At, err
}

// ImportQueue adds one line to a list or stream atomically. It is safe to repeat.
func (c QueueTransfer) ImportQueue(ctx context.Context, key kv.Key, line *exportfile.Line) error {
	return c.runJSON(ctx, key, procImport, line, &struct{}{})
}

// BuildQueue returns the items of the list or stream that the lines describe. It imports them into a write buffer that is
// never committed, so it stores nothing.
func (QueueTransfer) BuildQueue(ctx context.Context, key kv.Key, clock *kv.Clock, lines []*exportfile.Line) ([]kv.Op, error) {
	e := &execution{
		Runner: &Runner{env: &command.Env{Clock: clock}},
		now:    clock.Now(), bucket: key.Bucket, buffer: txn.New(missingKey{}, key, clock),
	}
	for _, line := range lines {
		if err := queues.Import(e.newCall(ctx, Procedure{}), key, line); err != nil {
			return nil, &kv.Error{Code: kv.CodePrecondition, Message: strings.TrimPrefix(err.Error(), "ERR ")}
		}
	}
	ops, _, err := collections.ReadContents(ctx, e.buffer, key, coordinator.Item{}, math.MaxInt)
	return ops, err
}

// missingKey is a [txn.Source] without data. A write buffer calls only these two methods on such a source until it commits.
type missingKey struct{ txn.Source }

func (missingKey) Open(context.Context) (coordinator.KeyState, error) {
	return coordinator.KeyState{}, nil
}

func (missingKey) ReserveMemory(int) error { return nil }

func (c QueueTransfer) runJSON(ctx context.Context, key kv.Key, name string, in, out any) error {
	body, err := exportfile.Encode(in)
	if err != nil {
		return err
	}
	p := Procedure{Args: [][]byte{[]byte(name), []byte(key.Name), body}}
	reply, err := c.Run(ctx, coordinator.Procedure{Key: key, Body: p.Encode()})
	if err == nil {
		reply, _, _, err = DecodeResult(reply)
	}
	if err != nil {
		return err
	}
	if !proto.IsError(reply) {
		return json.Unmarshal(reply, out)
	}
	message := strings.TrimPrefix(strings.TrimSpace(string(reply[1:])), "ERR ")
	return &kv.Error{Code: kv.CodePrecondition, Message: message}
}

// runTransfer serves procExport and procImport at the key's home, the replica that orders its writes.
func (e *execution) runTransfer(ctx context.Context, p Procedure) (reply []byte, failed bool, err error) {
	c := e.newCall(ctx, p)
	err = c.Guard(func() (err error) {
		if string(p.Args[0]) == procExport {
			reply, err = e.exportLine(c)
			return err
		}
		line, err := exportfile.ParseLine(p.Args[2])
		if err != nil {
			return err
		}
		reply = []byte("{}")
		return queues.Import(c, c.Key(1), line)
	})
	if err == nil || isClusterError(err) {
		return reply, err != nil, err
	}
	c.WriteError(err)
	return c.Buf, true, nil
}

func (e *execution) exportLine(c *command.Call) ([]byte, error) {
	var in exportStep
	if err := json.Unmarshal(c.Args[2], &in); err != nil {
		return nil, err
	}
	line, next, err := queues.Export(c, c.Key(1), in.Kind, in.At)
	if err != nil && !errors.Is(err, proto.ErrWrongType) { // a wrong type means that a client has replaced the key
		return nil, err
	}
	// A push or pop at the front shifts all indexes, so the lines of a changing list would not fit together.
	if in.Kind == kv.ItemList && (in.At.More || next.More) {
		if next.State, err = e.readDigest(c.Ctx, c.Key(1)); err != nil {
			return nil, err
		}
		if in.At.More && !bytes.Equal(in.At.State, next.State) {
			return nil, proto.Errorf("the list changed while it was read in parts: stop its clients, and export again")
		}
	}
	return exportfile.Encode(exportStep{Line: line, At: next})
}

// readDigest returns the 8 bytes by which a reader of several parts detects a change of the key.
func (e *execution) readDigest(ctx context.Context, key kv.Key) ([]byte, error) {
	t, err := e.txn.At(key)
	if err != nil {
		return nil, err
	}
	return t.AppendDigest(ctx, nil)
}
